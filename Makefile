# Everything runs in .venv, which is installed from the locks and their hashes.
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
SMALL  := $(VENV)/.sandbox
PYTEST := $(BIN)/python -m pytest
# Many tests wait for processes, so there are two workers for every processor.
WORKERS ?= $(shell echo $$((2 * $$(getconf _NPROCESSORS_ONLN))))
# Where the environment forbids bytecode, each of the many processes would compile all of its modules again.
unexport PYTHONDONTWRITEBYTECODE
# Tests that take long, or need more than Python, have targets of their own.
APART  := guides real virtual
NEAR   := $(filter-out $(APART:%=tests/%/),$(sort $(dir $(wildcard tests/*/*))) $(wildcard tests/test_*.py))
# Of the tests in virtual time, one short story for each mechanism.
SHORT  := @tests/virtual/short_stories.txt
# These cluster tests need Kueue, hollow nodes, or features of the newest Kubernetes. test_oldest.py has its own target.
NEWEST_ONLY := trying kueue story hollow devices allocation_agrees
EDGES  := aws join kube manifests wire test_settings.py
QUICK  := core manifests model snapshot released report test_settings.py

.DEFAULT_GOAL := help
.PHONY: help setup demo picture bundle check test-quick test test-slow test-cluster test-system test-browser test-virtual test-systemd test-roots test-migration test-machine test-terraform story bench hours lock generate clean

# describe TITLE,TARGETS: a heading, and the line after `##` of each target.
describe = printf '%s\n' '$1'; for target in $2; do grep "^$$target:.*\#\# " Makefile; done | \
  awk -F ':.*\#\# ' '{printf "  make %-19s %s\n", $$1, $$2}'; echo

help:
	@$(call describe,To get started; these need only Python 3.14 or uv:,setup demo check test-quick test generate)
	@$(call describe,Other targets that need only Python:,test-slow test-virtual test-migration test-from-fixed hours picture bundle wheel clean)
	@$(call describe,These need other programs but not root:,test-system test-browser test-cluster test-oldest test-newest test-lowest test-release test-terraform test-providers story bench lock)
	@$(call describe,As root:,nodes test-nodes test-nodes-long test-first-day test-first-day-long test-systemd test-roots test-machine test-control-plane test-karpenter bench-start)
	@$(call describe,With an AWS account:,aws-trial aws-trial-remove aws-terminate)

setup: $(STAMP)  ## Create the virtual environment, with uv if you have it

$(STAMP): requirements.lock pyproject.toml .ci/setup
	@PYTHON="$(PYTHON)" .ci/setup $<
	@touch $(STAMP) $(SMALL)

# The demo needs half of the packages.
$(SMALL): requirements-sandbox.lock pyproject.toml .ci/setup
	@PYTHON="$(PYTHON)" .ci/setup $<
	@touch $@

demo: $(SMALL)  ## Show nodes being launched for a queue and removed again (about a minute)
	@$(BIN)/python -m agent demo

picture: $(STAMP)  ## Draw docs/images/demo.svg from the demo's output
	CLICOLOR_FORCE=1 $(BIN)/python -m agent demo >docs/images/demo.ansi
	$(BIN)/python -m agent.sim.demo.svg_recording <docs/images/demo.ansi >docs/images/demo.svg
	rm docs/images/demo.ansi

bundle:  ## Build an archive that installs Joinery on a control plane node (ARGS=--offline: with Python and all packages)
	@.ci/bundle $(ARGS)

# required NAME,EXAMPLE: the value of a variable as one word for the shell. Stops if it is unset.
required = '$(subst ','\'',$(or $(value $1),$(error $1 is missing, as in: make $@ $2)))'
AWS_TRIAL := exec $(BIN)/python -m agent.aws_trial

.PHONY: wheel aws-trial aws-trial-remove aws-terminate
wheel: $(SMALL)  ## Build the wheel that Terraform uploads, in dist/
	@.ci/wheel

aws-trial: wheel  ## Create a cluster in your AWS account in REGION=…, test Joinery, and remove it all (asks first; about 30 cents)
	@$(AWS_TRIAL) trial $(call required,REGION,REGION=us-east-1) $(ARGS)

aws-trial-remove: $(SMALL)  ## Remove the remaining AWS resources of TRIAL=aws-trials/…
	@$(AWS_TRIAL) remove $(call required,TRIAL,TRIAL=aws-trials/NAME)

aws-terminate: $(SMALL)  ## Terminate Joinery's instances of CLUSTER=… in REGION=…, if its control plane is gone (asks first)
	@$(AWS_TRIAL) terminate $(foreach name,REGION CLUSTER,$(call required,$(name),REGION=us-east-1 CLUSTER=minimal))

check: $(STAMP)  ## Check formatting, lint, types, layers and generated files
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m agent.manifests --check
	$(BIN)/python -m agent.report.rights_and_metrics_docs --check
	$(BIN)/python -m agent.join.terraform_userdata --check

test-quick: $(STAMP)  ## Test the decision logic, stored formats and short scenarios; no servers or generated cases (two to four minutes)
	$(PYTEST) -q -n auto --dist worksteal -m "not hypothesis and not linux and not slow" $(QUICK:%=tests/%) $(SHORT)

test: $(STAMP)  ## Run the test suite, including the demo end to end (needs Linux; five to ten minutes)
	$(PYTEST) -n $(WORKERS) --dist worksteal --durations 15 -m "not slow" $(NEAR) $(SHORT)

test-slow: $(STAMP)  ## Run the tests that start many processes or long scenarios (about twelve minutes)
	$(PYTEST) -n $(WORKERS) --dist worksteal --durations 15 -m "slow and not release" $(NEAR)

test-cluster: $(STAMP)  ## Test with a real control plane of Kubernetes 1.34 (needs Go and micromamba)
	$(BIN)/python tests/real/cluster/build.py
	$(PYTEST) -n $(WORKERS) --dist loadfile --durations 15 -m "not release" \
	  $(patsubst %,--ignore=tests/real/cluster/test_%.py,oldest $(NEWEST_ONLY)) tests/real/cluster

.PHONY: test-oldest test-newest test-lowest test-release
test-oldest: export JOINERY_TEST_KUBERNETES := 1.29.4
test-oldest: $(STAMP)  ## Test installation, launch, admission and drain on Kubernetes 1.29 (needs Go and micromamba)
	$(BIN)/python tests/real/cluster/build.py
	$(PYTEST) tests/real/cluster/test_oldest.py tests/real/cluster/test_kubelet_config.py

test-newest test-machine test-karpenter story bench: export JOINERY_TEST_KUBERNETES := newest
test-newest: $(STAMP)  ## Run all cluster tests on the newest Kubernetes and Kueue (their first build takes a quarter of an hour)
	$(BIN)/python tests/real/cluster/build.py kueue
	$(PYTEST) -n $(WORKERS) --dist loadfile --durations 15 tests/real/cluster

# The tables of Kubernetes' fields and of volume types come from the newest clients, so older ones cannot check them. Users get the tables.
test-lowest:  ## Run the demo and the tests of the libraries with the lowest versions that pyproject.toml allows (needs uv)
	folder=$$(mktemp -d) && trap 'rm -rf "$$folder"' EXIT && \
	uv venv -q --python "$$(.ci/python --wheels)" "$$folder" && \
	uv pip install -q --python "$$folder/bin/python" --resolution lowest-direct -e ".[test]" && \
	"$$folder/bin/python" -m agent demo && \
	"$$folder/bin/python" -m pytest -q -n auto -m "not slow and not hypothesis" $(EDGES:%=tests/%) \
	  --deselect tests/manifests/generators/test_generated.py::test_committed_generated_files_match_the_models \
	  --deselect tests/manifests/kinds/test_volume_types.py::test_the_lists_are_those_that_ec2_documents

test-release: test-newest test-providers test-lowest  ## Test what only a rare change can break, and try new generated examples
	$(PYTEST) -n logical --dist worksteal -m release $(NEAR) tests/virtual
	JOINERY_TEST_EXAMPLES=fresh $(PYTEST) -n auto -m hypothesis $(NEAR)

NODES := $(BIN)/python -m tests.real.nodes

.PHONY: nodes test-nodes test-nodes-long
nodes: $(STAMP)  ## Start a kubeadm cluster with real containers and Joinery, until Ctrl-C (needs root and cgroup v1)
	@$(NODES)

test-nodes: $(STAMP)  ## Follow the README's steps on a kubeadm cluster with real containers (about eight minutes)
	$(NODES) --laptop $(PYTEST) -s $(patsubst %,tests/real/nodes/test_%.py,isolation readme)

STORIES ?= memory full_worker replicas broken_userdata moves deploys spot spot_baked trouble maintenance updates data deleted_pool network overlap recovery upgrade install_over_ssh
test-nodes-long: $(STAMP)  ## Count failed requests on such a cluster during evictions, deploys, spot notices, upgrades and reboots (two hours; STORIES=moves: only those)
	$(NODES) --upgrade --flannel --metrics-server --laptop --cloud-image $(PYTEST) -s -v $(STORIES:%=tests/real/nodes/test_%.py)

test-system: $(STAMP)  ## Test with sshd, zsh, fish, shellcheck, promtool and systemd's tools
	$(PYTEST) tests/real/system_tools

test-browser: $(STAMP)  ## Test the status page in Chromium (needs chromium and chromedriver; two minutes)
	$(PYTEST) tests/real/browser

test-virtual: $(STAMP)  ## Kill the daemon at each of its writes, and run random scenarios, in virtual time (about ten minutes)
	$(PYTEST) -n logical --dist worksteal --durations 15 -m "not release" tests/virtual

test-systemd: $(STAMP)  ## Run the units under a real systemd (needs root and cgroup v2)
	$(PYTEST) tests/real/systemd

test-roots: $(STAMP)  ## Run install.sh and node scripts in clean roots of Debian and Ubuntu (needs root, mmdebstrap and micromamba)
	$(PYTEST) -rP tests/real/clean_roots

test-machine: $(STAMP)  ## Boot Ubuntu (or SYSTEMS="ubuntu-22.04 debian-13 debian-12") in QEMU as EC2 would, and let it join (needs root)
	$(BIN)/python tests/real/machine/image.py
	tests/real/machine/alone.sh $(PYTEST) -s tests/real/machine/test_machine.py

.PHONY: test-control-plane
test-control-plane: export JOINERY_TEST_KUBERNETES := 1.34.3
test-control-plane: $(STAMP) wheel  ## Boot Ubuntu in QEMU with the userData that Terraform gives a control plane (needs root and Go)
	$(BIN)/python -m tests.real.first_day.prepare --machine
	tests/real/machine/alone.sh $(PYTEST) -s tests/real/machine/test_control_plane.py

.PHONY: test-karpenter
test-karpenter: $(STAMP)  ## Run Karpenter's end-to-end suite, whose regression.test is in KARPENTER=DIRECTORY (needs root)
	$(BIN)/python tests/real/cluster/build.py
	tests/real/machine/alone.sh $(BIN)/python -m tests.real.karpenter $(KARPENTER) $(ARGS)

test-migration: $(STAMP)  ## Follow the guides for fixed workers and for Cluster Autoscaler in the sandbox, including the rollback
	$(PYTEST) tests/guides

.PHONY: test-from-fixed
test-from-fixed: $(STAMP)  ## Follow only the guide for fixed workers
	$(PYTEST) tests/guides/test_from_fixed_machines.py

TERRAFORM = folder=$$(tests/real/terraform/fetch.sh) && PATH=$$folder/bin:$$PATH TERRAFORM_MIRROR=$$folder/plugins

test-terraform: $(STAMP)  ## Test the Terraform modules, and apply them to the simulated AWS (needs micromamba)
	$(TERRAFORM) $(PYTEST) tests/real/terraform

.PHONY: test-first-day test-first-day-long
test-first-day: $(STAMP) wheel  ## Run aws-trial on real nodes in the simulated AWS, both to completion and interrupted (needs root, cgroup v1 and Go)
	$(BIN)/python -m tests.real.first_day.prepare
	$(NODES) --flannel $(PYTEST) -s -v tests/real/first_day/test_trial.py $(ARGS)

test-first-day-long: $(STAMP) wheel  ## In the simulated AWS, create three control plane nodes with Terraform, and kill the leader's during a launch
	$(BIN)/python -m tests.real.first_day.prepare
	$(NODES) --flannel $(PYTEST) -s -v tests/real/first_day/test_three_machines.py

.PHONY: test-providers
test-providers: $(STAMP)  ## Test that the Terraform modules work with versions 5 and 6 of the AWS provider
	$(TERRAFORM) $(PYTEST) tests/real/terraform/test_providers.py

story: $(STAMP)  ## Run the demo scenario on a real control plane
	$(BIN)/python tests/real/cluster/build.py
	$(PYTEST) -s -q tests/real/cluster/test_story.py

bench: $(STAMP)  ## Measure everything in benchmarks/README.md
	$(BIN)/python tests/real/cluster/build.py
	$(BIN)/python -m benchmarks

.PHONY: bench-start
bench-start: $(STAMP)  ## Measure the time from a pending pod to a running one on real nodes (needs root and cgroup v1; ROUNDS=3)
	$(NODES) --cloud-image $(BIN)/python -m benchmarks.starting $(ROUNDS)

hours: $(STAMP)  ## Simulate 10,000 cluster hours with failures, starting at SEED, and all triples of the disruption table (about 2 hours)
	$(BIN)/python -m benchmarks.hours 10000 $(or $(SEED),1); histories=$$?; \
	$(BIN)/python -m tests.virtual.departures --meet 3 && exit $$histories

generate: $(STAMP)  ## Write the CRDs, the manual's generated pages and Terraform's scripts
	$(BIN)/python -m agent.manifests --write
	$(BIN)/python -m agent.report.rights_and_metrics_docs --write
	$(BIN)/python -m agent.join.terraform_userdata --write

UV_COMPILE := uv pip compile -q --universal --python-version 3.14 --generate-hashes --no-emit-index-url --no-emit-find-links --no-header

lock:  ## Update the package lock files (needs uv)
	$(UV_COMPILE) --extra test --extra check pyproject.toml -o requirements.lock
	$(UV_COMPILE) --constraint requirements.lock pyproject.toml -o requirements-runtime.lock
	$(UV_COMPILE) --constraint requirements.lock --extra sandbox pyproject.toml -o requirements-sandbox.lock
	echo uv | $(UV_COMPILE) --no-annotate --upgrade - -o requirements-uv.lock

clean:  ## Remove what the other targets created here
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
