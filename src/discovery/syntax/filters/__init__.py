"""Filter expressions, for `?filter=` and for the selectors of binding rules: `syntax` parses, `evaluation` compares records."""
