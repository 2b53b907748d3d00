"""Pages of the history, as far as a token may read them."""
