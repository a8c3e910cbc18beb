"""Works out the answers of `joinery explain`, by the rules of the decision."""
