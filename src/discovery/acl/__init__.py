"""Access control lists: the rule language, and decisions about requests.

`rules` reads policies. `registrations` has the rules for registrations, for agents and servers.
`authorizer` combines the rules of a token and decides. `identity` connects the decision with the token that a request has sent.
`sharing` decides which requests may share a result.
This package is pure: servers and agents look up tokens and pass them in.
"""
