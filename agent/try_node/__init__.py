"""`joinery try`: launch one test node, check that a pod works on it, and terminate it again."""
