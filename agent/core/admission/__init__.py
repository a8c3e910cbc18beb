"""Decides which instances may join the cluster, and which certificates their kubelets get.

Both are decided by approving or denying CertificateSigningRequests (CSRs). This package only decides;
``daemon/csr_reviews.py`` gathers the evidence from Kubernetes and AWS, and calls it.

* ``client_certificates``: the certificate with which an instance joins as a node. Start here.
* ``serving_certificates``: the certificate for a kubelet's own HTTPS server.
* ``certificate_requests``: which CSRs of both kinds are reviewed, and in what order.
"""
