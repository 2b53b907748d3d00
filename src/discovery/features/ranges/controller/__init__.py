"""The controller: a duty of the main leader that keeps the range table as `logic/placement.py` decides.

`reports.py` collects the reports of all servers, `duty.py` changes the table, `endpoints.py` has the requests of operators, and
`reporter.py` is the part of each server.
"""
