"""Conversion of Consul's snapshots to our format, and back.

`records.py` splits the state into records, `rows.py` and `fields.py` convert one record, and `conversion.py` the whole state.
`difference.py` finds the changes between two states. `export.py` writes Consul's format, with what `releases.py` allows.
Source: snapshots that Consul wrote.
"""
