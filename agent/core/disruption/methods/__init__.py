"""One module for each reason for disruption, like Karpenter's disruption methods."""
