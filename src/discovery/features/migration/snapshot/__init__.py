"""Conversion of Consul's snapshots to our format.

`records.py` splits the state into records, `rows.py` and `fields.py` convert one record, and `conversion.py` the whole state.
`difference.py` finds the changes between two states. Source: snapshots that Consul wrote.
"""
