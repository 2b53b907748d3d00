"""Parts of `discovery watch`: reading the results, and keeping a file up to date with them."""
