"""Conversion of Consul's snapshots to our format.

`records.py` splits the state into records, `fields.py` fits a record to one of our structs, and `conversion.py` decides what is
taken over. Source: snapshots that Consul wrote.
"""
