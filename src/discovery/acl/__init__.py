"""ACLs: the rule language, and decisions about requests.

- `rules` parses the text of policies.
- `authorizer` combines all rules of a token, and decides whether they grant a permission.
- `identity` pairs an authorizer with the token of a request, and builds the error for a missing permission.
- `registrations` decides which permissions a registration needs, for both agents and servers.
- `sharing` decides which requests may share a result.

This package is pure: servers and agents look up tokens and pass them in.
"""
