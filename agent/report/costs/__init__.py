"""Works out and prints what `joinery cost` and `joinery prices` say."""
