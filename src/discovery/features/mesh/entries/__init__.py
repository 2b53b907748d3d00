"""Records and validation of all kinds of config entries. An agent loads this package with the first entry.

`kinds.KINDS` has the record of each kind, and `rules.normalize_config_entry` validates an entry. Fields without `always` are
omitted from responses when they are empty. Sources: Consul's documentation of each kind, and the fields of its Go client.
"""
