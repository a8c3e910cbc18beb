NODES := $(BIN)/python -m tests.real.nodes

.PHONY: nodes test-nodes
nodes: $(STAMP)  ## Start a kubeadm cluster with real containers and Joinery, until Ctrl-C (needs root and cgroup v1)
	@$(NODES)

test-nodes: $(STAMP)  ## Play the README's way on such a cluster (about five minutes)
	$(NODES) $(PYTEST) -s tests/real/nodes/test_isolation.py tests/real/nodes/test_readme.py
