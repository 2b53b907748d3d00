"""The controller: a task on the main leader that updates the range table as `logic/placement.py` decides.

`reports.py` collects reports from all servers, `task.py` updates the table, and `endpoints.py` handles operator requests.
`reporter.py` runs on every server and produces its report.
"""
