NODES := $(BIN)/python -m tests.real.nodes

.PHONY: nodes test-nodes test-nodes-long
nodes: $(STAMP)  ## Start a kubeadm cluster with real containers and Joinery, until Ctrl-C (needs root and cgroup v1)
	@$(NODES)

test-nodes: $(STAMP)  ## Play the README's way on such a cluster (about five minutes)
	$(NODES) $(PYTEST) -s tests/real/nodes/test_isolation.py tests/real/nodes/test_readme.py

STORIES ?= moves maintenance data
test-nodes-long: $(STAMP)  ## Count failed requests there during moves, an upgrade and reboots (an hour; STORIES=moves: only those)
	$(NODES) --upgrade $(PYTEST) -s -v $(STORIES:%=tests/real/nodes/test_%.py)
