"""PostgreSQL's wire protocol 3.0, without sockets or clocks. Source: PostgreSQL 15, chapter 55, "Frontend/Backend Protocol".

`messages` encodes and decodes messages, `values` the parameters and results in them, and `backend` is the state machine of a
connection after its login.
"""
