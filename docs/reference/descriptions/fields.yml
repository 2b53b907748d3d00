# Description of each field of the HTTP API's types. service-definition.md uses them too, so don't add links.
# A section applies to the types in its title. The first section that has a field wins, and "Any type" is the fallback.
# Keep fields whose meaning depends on the type, such as ID, Name, Type and Status, out of "Any type".
# End a text with "Defaults to ..." to fill the Default column of service-definition.md.

Any type:
  CreateIndex: Raft index at which the object was created.
  ModifyIndex: Raft index at which the object was last modified.
  Hash: Hash of the object's content, used to detect changes.
  Namespace: Consul Enterprise namespace. Only `default` exists.
  Partition: Consul Enterprise admin partition. Only `default` exists.
  SamenessGroup: Consul Enterprise sameness group. Has no effect.
  Locality: Region and zone.
  ServiceID: ID of the service instance.
  ServiceName: Name of the service.
  CheckID: ID of the check.
  NodeMeta: Key-value metadata of the node.
  PeerName: Cluster peer that the data was imported from. Empty for local data.
  MeshGateway: How connections to other datacenters and peers use mesh gateways.
  Expose: HTTP paths that the proxy exposes without mTLS, for example for health checks.
  TransparentProxy: Settings for transparent proxy mode.
  MutualTLSMode: Either `strict` or `permissive`. `permissive` has no effect, because proxies always require mTLS.
  AccessLogs: Envoy access log settings.
  EnvoyExtensions: Envoy extensions. Not supported. Most extensions make the proxy reject all traffic, and the rest are ignored.
  PassiveHealthCheck: Outlier detection, which temporarily ejects failing instances from load balancing.
  MaxConnections: Maximum number of connections to the upstream.
  MaxPendingRequests: Maximum number of requests that can wait for a connection to the upstream.
  MaxConcurrentRequests: Maximum number of concurrent requests to the upstream.
  MaxRequestHeadersKB: Maximum size of a request's headers, in KiB.
  RequestHeaders: Changes to make to request headers.
  ResponseHeaders: Changes to make to response headers.
  PathExact: Path that the request must match exactly.
  PathPrefix: Prefix that the request path must start with.
  PathRegex: Regular expression that the request path must match.
  Methods: HTTP methods to match. If empty, all methods match.
  RetryOn: Envoy retry conditions, such as `5xx` or `reset`.
  RetryOnStatusCodes: HTTP status codes that trigger a retry.
  RetryOnConnectFailure: Retries the request if the connection fails.
  PrioritizeByLocality: Preference for nearby instances. Has no effect.
  TLSMinVersion: Minimum TLS version, such as `TLSv1_2`, or `TLS_AUTO`.
  TLSMaxVersion: Maximum TLS version, such as `TLSv1_3`, or `TLS_AUTO`.
  CipherSuites: Cipher suites to allow for TLS 1.2 and earlier.
  SDS: Certificate from a secret discovery service. Not supported. Use an `inline-certificate` with an API gateway instead.
  JWT: JSON Web Token requirement. Not supported. The affected traffic is rejected.
  ExtAuthz: External authorization. Not supported. The affected traffic is rejected.

# --- Query metadata ---

Usage:
  LastContact: Time since the responding server last heard from the leader, in milliseconds.
Usage, QueryExecuteReply, QueryExplainReply, TxnReadReply:
  Index: Raft index of the result.
  LastContact: Time since the responding server last heard from the leader, in nanoseconds.
  KnownLeader: Whether the responding server knew of a leader.
  ConsistencyLevel: Consistency mode that was used for the read.
  NotModified: Present for compatibility with Consul clients. Always false.
  Backend: Present for compatibility with Consul clients. Always 0.
  ResultsFilteredByACLs: Whether ACLs removed anything from the result.

# --- ACLs ---

AclPolicy, AclPolicyStub:
  ID: UUID of the policy.
  Name: Unique name of the policy.
  Description: Free-form description of the policy.
  Rules: ACL rules in HCL or JSON.
  Datacenters: Datacenters where the policy applies. If empty, it applies everywhere.
AclRole:
  ID: UUID of the role.
  Name: Unique name of the role.
  Description: Free-form description of the role.
AclRole, AclToken, AclTokenStub, BootstrapToken:
  Policies: Linked policies.
  ServiceIdentities: Service identities, each granting the permissions that a service and its sidecar need.
  NodeIdentities: Node identities, each granting the permissions that an agent needs.
  TemplatedPolicies: Policies generated from built-in templates.
AclTokenStub:
  SecretID: The token's secret. Included only on request.
AclToken, AclTokenStub, BootstrapToken:
  AccessorID: Public ID of the token, used to manage it.
  SecretID: Secret that clients send with their requests.
  Name: Optional name of the token.
  Description: Free-form description of the token.
  Roles: Linked roles.
  Local: Whether the token is valid only in the datacenter where it was created.
  AuthMethod: Auth method that created the token, if it came from a login.
  ExpirationTime: When the token expires, if ever.
  ExpirationTTL: Lifetime of a new token, such as `24h`. Used only in requests, as an alternative to `ExpirationTime`.
  Rules: Embedded rules. Only tokens created through the legacy ACL API have them.
  CreateTime: When the token was created.
BootstrapToken, LegacyToken, LegacyId:
  ID: The token's secret, under the field name that legacy clients expect.
LegacyToken:
  Name: Name of the token.
  Type: Either `client` or `management`.
  Rules: ACL rules in the legacy syntax.
BootstrapBody:
  BootstrapSecret: UUID to use as the secret of the management token. If empty, one is generated.
AclLink:
  ID: UUID of the policy or role. In a request, set either this or `Name`.
  Name: Name of the policy or role.
ServiceIdentity, TemplatedPolicy:
  Datacenters: Datacenters where the permissions apply. If empty, they apply everywhere.
NodeIdentity:
  NodeName: Node that the token may register and update.
  Datacenter: Datacenter where the permissions apply.
TemplatedPolicy, PolicyTemplate:
  TemplateName: Name of the template, such as `builtin/service`.
  TemplateVariables: Values for the template's variables.
  Schema: JSON Schema of the template's variables.
  Template: Rule text, in which `{{.Name}}` stands for the `name` variable.
  Description: What the template is for.
TemplateVariables:
  name: Name to insert into the template, such as a service or node name.
ReplicationStatus:
  Enabled: Whether ACL replication is enabled in this datacenter.
  Running: Whether replication is currently running.
  SourceDatacenter: Primary datacenter that ACLs are replicated from.
  ReplicationType: Either `policies` (policies and roles) or `tokens` (global tokens as well).
  ReplicatedIndex: Index in the primary datacenter up to which policies have been replicated.
  ReplicatedRoleIndex: Index in the primary datacenter up to which roles have been replicated.
  ReplicatedTokenIndex: Index in the primary datacenter up to which tokens have been replicated.
  LastSuccess: When replication last succeeded.
  LastError: When replication last failed.
  LastErrorMessage: Error message from the last failure.
AuthorizationQuery, AuthorizationResult, RefusedPermission, NeededPermission:
  Resource: Resource type, such as `key`, `service` or `node`.
  Segment: Name of the resource, such as a key or a service name.
  Name: Name of the resource, such as a key or a service name.
  Access: Access level, such as `read` or `write`.
  IsPrefix: Whether the permission is needed for every name that starts with `Name`.
  AccessorID: Accessor ID of the token that didn't have the permission.
  Count: Number of requests that were denied.
  Time: Unix time of the most recent denial.
AuthorizationResult, Explanation:
  Allow: Whether the token has the permission.
  Explanation: How the decision was reached. Included only with `?explain`.
  Summary: The decision and its reason, in plain English.
  DecidedBy: Rule that determined the result. Null if the default policy applied.
  Overridden: Other matching rules that didn't take effect.
  Grant: For a denial, a rule that would allow the request.
RuleOrigin:
  Rule: Text of the rule.
  Policy: Policy or identity that contains the rule.
  Role: Role that the token inherits the rule from, if any.
  Line: Line number of the rule in the policy.
  Reason: Why the rule didn't take effect. Empty for the deciding rule.
AccessDecisions, TokenUse:
  Refused: Permissions that requests needed but didn't have.
  Needed: Permissions that the recorded requests needed.
  Unreachable: Servers that didn't respond, so their records are missing.
  RecordedSince: Unix time when recording began. Earlier uses may be missing.
  LastUses: Unix time of each token's last use, by accessor ID.
AuthMethod, AuthMethodStub, OidcMethod:
  Name: Unique name of the auth method.
  Type: Type of the auth method, such as `jwt`, `oidc` or `kubernetes`.
  DisplayName: Name to show to users, for example on the login page.
  Description: Free-form description of the auth method.
  MaxTokenTTL: Lifetime of the tokens that the auth method creates.
  TokenLocality: Whether the created tokens are `local` or `global`.
  TokenNameFormat: Template for the names of the created tokens, with placeholders for login attributes.
  Config: Settings specific to the auth method's type.
BindingRule:
  ID: UUID of the binding rule.
  Description: Free-form description of the binding rule.
  AuthMethod: Auth method that the rule applies to.
  Selector: Filter expression that the login's attributes must match. If empty, every login matches.
  BindType: What to grant. One of `service`, `node`, `role`, `policy` or `templated-policy`.
  BindName: Name of the service, node, role, policy or template. It can include login attributes.
  BindVars: Template variables, for the `templated-policy` bind type.
LoginParams, AuthUrlParams, CallbackParams, AuthUrl:
  AuthMethod: Auth method to log in with.
  BearerToken: Credential from the external system, such as a JWT.
  Meta: Key-value metadata to add to the new token's description.
  RedirectURI: URL that the OIDC provider redirects the browser to after login.
  ClientNonce: Random value that must be the same in the auth URL request and the callback.
  AuthURL: URL of the OIDC provider's login page.
  State: The `state` parameter from the provider's redirect.
  Code: The authorization code from the provider's redirect.
  Issuer: The `iss` parameter from the provider's redirect, if present.

# --- Agent ---

AgentSelf:
  Config: Summary of the agent's configuration, such as its datacenter and node name.
  DebugConfig: Full runtime configuration, with secrets redacted. Its format can change between releases.
  Coord: The agent's network coordinate.
  Member: The agent's own gossip membership entry.
  Stats: Runtime statistics by subsystem, as shown by `discovery info`.
  Meta: Key-value metadata of the node.
  xDS: Supported Envoy versions and the gRPC ports.
MemberInfo:
  Name: Node name of the member.
  Addr: Gossip IP address.
  Port: Gossip port.
  Tags: Gossip tags, such as the member's role, datacenter and version.
  Status: Member status, where 0 is none, 1 is alive, 2 is leaving, 3 is left and 4 is failed.
  ProtocolMin: Oldest memberlist protocol version that the member supports.
  ProtocolMax: Newest memberlist protocol version that the member supports.
  ProtocolCur: Memberlist protocol version that the member uses.
  DelegateMin: Oldest Serf protocol version that the member supports.
  DelegateMax: Newest Serf protocol version that the member supports.
  DelegateCur: Serf protocol version that the member uses.
AgentToken:
  Token: Secret ID of the token that the agent should use. An empty value removes the token.
AgentCommand:
  Action: One of `run-check`, `enable-maintenance`, `disable-maintenance`, `drain` or `override`.
  ServiceID: Service instance to act on. Without it, maintenance mode applies to the whole node.
  CheckID: Check to run, for `run-check`.
  Reason: Reason to record for maintenance mode or a drain.
  Wait: How long to drain before deregistering the instance, such as `30s`.
  Override: Change to the instance's override, for `override`.
CommandReply:
  Check: Result of the check, for `run-check`.
  Service: The instance with its new override, for `override`.
ServiceOverride:
  Weight: Weight while the instance is passing, from 1 to 65535. It also caps the warning weight.
  AddTags: Tags to add.
  RemoveTags: Tags to remove.
  Reset: Discards the earlier overrides first. Otherwise, this change is added to them.
UserEvent:
  ID: UUID of the event.
  Name: Name of the event.
  Payload: Data sent with the event.
  NodeFilter: Regular expression that limits the event to matching node names.
  ServiceFilter: Regular expression that limits the event to nodes with a matching service.
  TagFilter: Regular expression that one of that service's tags must match.
  Version: Version of the event format.
  LTime: Lamport time of the event, which orders events across the cluster.

# --- Services ---

ServiceSpec:
  ID: ID of the instance, unique on its node. Defaults to `Name`.
  Name: Service name, used in lookups. Required.
  Address: IP address or hostname of the instance. Defaults to the node's address.
  Check: Health check for the instance.
  Checks: List of health checks for the instance.
  Token: ACL token used to register the service in the catalog.
  PanicThreshold: Fraction of healthy instances, from 0 to 1, below which lookups also return unhealthy ones.
ServiceSpec, AgentService, NodeService:
  Kind: Empty for a regular service. Otherwise `connect-proxy`, `mesh-gateway`, `ingress-gateway`, `terminating-gateway` or `api-gateway`.
  ID: ID of the instance, unique on its node.
  Service: Name of the service.
  Tags: Tags that lookups can filter on.
  Address: IP address or hostname of the instance. If empty, the node's address applies.
  TaggedAddresses: Additional addresses by name, such as `lan` and `wan`.
  Meta: Key-value metadata of the instance.
  Port: Port that the instance listens on.
  Ports: Named ports, for an instance that listens on more than one.
  SocketPath: Unix socket that the instance listens on, instead of an address and port.
  Weights: Weights of the instance in DNS SRV records, by health status.
  EnableTagOverride: Allows other tools to change the instance's tags in the catalog without the agent reverting them.
  Proxy: Proxy settings, if the service is a mesh proxy or gateway.
  Connect: Service mesh settings.
  AI: Metadata about the service's role in an AI application.
  ContentHash: Hash of the definition. Pass it as `?hash` to wait for a change.
  Datacenter: The agent's datacenter.
  LocallyRegisteredAsSidecar: Whether the instance was registered through another service's `SidecarService`.
ServiceAddress:
  Address: IP address or hostname.
  Port: Port at that address.
ServicePort:
  Name: Name of the port.
  Port: Port number.
  Default: Makes this the port for lookups that don't ask for one by name.
Weights:
  Passing: Weight while all checks are passing. Defaults to 1 if `Weights` is omitted.
  Warning: Weight while a check is in the warning state. Defaults to 1 if `Weights` is omitted.
Locality:
  Region: Region, such as `us-east-1`.
  Zone: Availability zone, such as `us-east-1a`.
Connect:
  Native: Marks a service that handles mesh mTLS itself, without a proxy.
  SidecarService: Service definition for a sidecar proxy to register along with the service. An empty definition uses the defaults.
  PeerMeta: How to reach the instance, if it was imported from a cluster peer.
PeerMeta:
  SNI: TLS server names to send to the peer's mesh gateway.
  SpiffeID: SPIFFE identities to accept from the service.
  Protocol: Protocol of the service.
Proxy, AgentProxy:
  DestinationServiceName: Name of the service that the proxy represents. Set automatically for a sidecar.
  DestinationServiceID: ID of the instance that the proxy represents. Set automatically for a sidecar.
  LocalServiceAddress: Address that the proxy forwards inbound traffic to. Defaults to `127.0.0.1`.
  LocalServicePort: Port that the proxy forwards inbound traffic to. Defaults to the service's port for a sidecar.
  LocalServicePorts: Named ports of the local service. Has no effect, because the proxy forwards only to `LocalServicePort`.
  LocalServiceSocketPath: Unix socket that the proxy forwards inbound traffic to, instead of an address and port.
  Config: Free-form proxy settings, such as the protocol and timeouts.
  Upstreams: Services that the application reaches through the proxy.
Proxy, AgentProxy, ServiceDefaults, ProxyDefaults:
  Mode: Either `direct`, where the application connects to upstream listeners, or `transparent`, where its traffic is redirected to the proxy.
Upstream, AgentUpstream:
  DestinationType: Either `service` or `prepared_query`. Defaults to `service`.
  DestinationName: Name of the upstream service or prepared query.
  DestinationNamespace: Consul Enterprise namespace of the upstream. Only `default` exists.
  DestinationPartition: Consul Enterprise admin partition of the upstream. Only `default` exists.
  DestinationPeer: Cluster peer that exports the upstream service.
  DestinationPort: Named port of the upstream. Not supported. Setting it keeps the upstream closed.
  Datacenter: Datacenter of the upstream. Defaults to the local datacenter.
  LocalBindAddress: Address where the proxy listens for connections to this upstream. Defaults to `127.0.0.1`.
  LocalBindPort: Port where the proxy listens for connections to this upstream.
  LocalBindSocketPath: Unix socket to listen on, instead of an address and port.
  LocalBindSocketMode: Permissions of that socket, in octal.
  Config: Free-form upstream settings, such as timeouts and connection limits.
  CentrallyConfigured: Whether the upstream came from a config entry rather than the registration.
MeshGateway:
  Mode: Either `local` (through this datacenter's gateway), `remote` (through the destination's gateway) or `none` (direct).
Expose:
  Checks: Exposes the paths of the service's HTTP and gRPC checks automatically.
  Paths: Individual paths to expose.
ExposePath:
  ListenerPort: Port where the proxy exposes the path.
  Path: HTTP path to expose, such as `/metrics`.
  LocalPathPort: Port where the application serves the path.
  Protocol: Either `http` or `http2`. Defaults to `http`.
  ParsedFromCheck: Whether the path was generated from a health check.
TransparentProxy, TransparentProxyDefaults:
  OutboundListenerPort: Port that outbound traffic is redirected to. Defaults to 15001.
  DialedDirectly: Allows transparent proxies to connect to an individual instance by its IP address.
AccessLogs:
  Enabled: Enables access logs.
  DisableListenerLogs: Omits connections that Envoy rejects because they match no filter chain.
  Type: Where to write the log. One of `stdout`, `stderr` or `file`. Defaults to `stdout`.
  Path: Log file, for the `file` type.
  JSONFormat: Custom JSON log format, using Envoy's command operators.
  TextFormat: Custom text log format, as an alternative to `JSONFormat`.
EnvoyExtension:
  Name: Name of the extension, such as `builtin/lua`.
  Required: Marks the extension as mandatory. The proxy then rejects all traffic, because extensions aren't supported.
  Arguments: Settings for the extension.
  ConsulVersion: Consul versions that the extension applies to.
  EnvoyVersion: Envoy versions that the extension applies to.
AiRole:
  Role: Role of the service, such as an inference model, an MCP server or an AI agent.
  InferenceModel: Details of an inference model.
  MCPServer: Details of a Model Context Protocol (MCP) server.
  Agent: Details of an AI agent.
InferenceModel, ModelDefaults:
  Protocol: API protocol that the model speaks.
  Path: Base path of the model's API.
  Defaults: Default parameters for inference requests.
  MaxTokens: Default maximum number of tokens in a response.
  Temperature: Default sampling temperature.
McpServer:
  Transport: MCP transport that the server uses.
  Path: Path of the MCP endpoint.
  ProtocolVersion: MCP version that the server implements.
AiAgent, AiInference, ToolCallLimits:
  Inference: Kind of model that the AI agent needs.
  MCP: The AI agent's MCP client settings.
  RateLimits: Limits on the AI agent's tool calls.
  Interceptor: Interceptor for the AI agent's traffic.
  Specialization: Capabilities that the model should have.
  Vendor: Preferred model vendor.
  ToolCallsPerMinute: Maximum number of tool calls per minute.
  ToolCallsPerHour: Maximum number of tool calls per hour.
McpClient:
  Port: Port for the AI agent's MCP traffic.
  HITL: Settings for human-in-the-loop approval.
HumanApproval:
  Port: Port that receives approval requests.
  ApprovalTimeout: How long to wait for an approval.
AiInterceptor:
  Port: Port of the interceptor.

# --- Checks ---

CheckSpec:
  ID: ID of the check, unique on its node. Inside a service, the API calls it `CheckID`. Defaults to `Name`, or `service:SERVICE_ID` inside a service (with `:1`, `:2` and so on if it has several).
  CheckID: ID of a check that is defined inside a service.
  Name: Name of the check. Required, except inside a service.
  Notes: Free-form notes for operators.
  ServiceID: Service instance that the check belongs to. Without it, a standalone check applies to the whole node.
  Token: ACL token used to sync the check to the catalog.
  Status: Initial status, one of `passing`, `warning` or `critical`. Defaults to `critical`.
  ScriptArgs: Alternative name for `Args`.
  Args: Command and arguments for a script check. Exit code 0 is passing, 1 is a warning, and anything else is critical. Script checks must be enabled on the agent.
  Timeout: How long one run may take before it fails. Defaults to `10s`, or `30s` for scripts.
  H2PINGUseTLS: Uses TLS for the `H2PING` check. Defaults to `true`.
  SuccessBeforePassing: Consecutive successes required before the check becomes passing. Defaults to 1.
  FailuresBeforeWarning: Consecutive failures before the check becomes a warning. Defaults to `FailuresBeforeCritical`.
  FailuresBeforeCritical: Consecutive failures before the check becomes critical. Defaults to 1.
  InitialDelay: Minimum delay before the first run, after registration or agent startup.
  StartupGrace: Period after registration or agent startup in which failures are ignored, until the first success.
  HoldDown: How long a critical check must go without failing before it recovers. Use it to keep a flapping instance out of service.
CheckSpec, CheckDefinition, FullCheckDefinition:
  HTTP: URL to request. A 2xx status is passing, 429 is a warning, and anything else is critical.
  Header: HTTP headers to send. Each name maps to a list of values.
  Method: HTTP method to use. Defaults to `GET`.
  Body: HTTP request body to send.
  DisableRedirects: Stops the HTTP check from following redirects.
  TCP: Address (`host:port`) to connect to. The check passes if the connection is accepted.
  TCPUseTLS: Also performs a TLS handshake in the `TCP` check.
  UDP: Address (`host:port`) to send a datagram to. The check fails if the port is closed, but doesn't require a reply.
  Interval: How often to run the check, at least `1s`. Required, except for TTL and alias checks.
  Timeout: How long one run may take before it fails.
  TTL: Makes this a TTL check, which becomes critical unless the application updates it within this time.
  ScriptArgs: Command and arguments of a script check.
  DockerContainerID: Docker container to run the script check in.
  Shell: Has no effect, because the command runs without a shell.
  GRPC: Address (`host:port`, optionally followed by `/service`) to query with the gRPC health checking protocol.
  GRPCUseTLS: Uses TLS for the `GRPC` check.
  H2PING: Address (`host:port`) to send an HTTP/2 ping to.
  H2PingUseTLS: Uses TLS for the `H2PING` check.
  OSService: Name of a systemd unit. The check passes while the unit is active.
  TLSSkipVerify: Skips verification of the target's TLS certificate.
  TLSServerName: Server name to send (SNI) and to verify the certificate against. Defaults to the target's host.
  AliasNode: Node whose health this check mirrors, or the node that runs `AliasService`. Defaults to the local node.
  AliasService: ID of a service instance whose health this check mirrors.
  DeregisterCriticalServiceAfter: Deregisters the service instance once the check has been critical for this long. The minimum is one minute.
  OutputMaxSize: Maximum size of the stored output, in bytes. Defaults to the agent's `check_output_max_size`.
  SessionName: For a `session` check, the name of a session on the same node. The check passes while that session exists.
ServiceHealthCheck:
  Definition: Present for compatibility with Consul clients. Its fields are always empty.
HealthCheck, ServiceHealthCheck:
  Node: Node that the check belongs to.
  Name: Name of the check.
  Status: One of `passing`, `warning` or `critical`.
  Notes: Free-form notes for operators.
  Output: Output of the most recent run.
  ServiceID: Service instance that the check belongs to. Empty for a node check.
  ServiceName: Name of that service.
  ServiceTags: Tags of that service instance.
  Type: Type of the check, such as `http`, `tcp` or `ttl`.
  Definition: How to run the check. Used for external services.
  StatusChangedAt: When the status last changed (RFC 3339). Omitted from Consul-compatible endpoints.
  ExposedPort: Port where a sidecar proxy exposes the check, if any.
  Interval: How often the check runs, such as `10s`. For display only.
  Timeout: Check timeout. For display only.
CheckUpdate:
  Status: New status, one of `passing`, `warning` or `critical`.
  Output: Message to store as the check's output.
CheckRun:
  Status: Result of this run.
  Output: Output of this run.
  Published: Status of the check after the run. It can differ from `Status` if the check has thresholds.
ServiceHealth:
  AggregatedStatus: Worst status among the checks.
  Service: The service instance.
  Checks: Checks that determine the instance's health.

# --- Catalog ---

Node, NodeInfo, ServiceNode, RegisterRequest:
  ID: UUID of the node.
  Node: Name of the node.
  Address: IP address or hostname of the node.
  TaggedAddresses: Additional addresses of the node by name, such as `lan` and `wan`.
  Meta: Key-value metadata of the node.
Node, ServiceNode:
  Datacenter: Datacenter of the node.
NodeInfo:
  Services: Service instances on the node.
  Checks: Health checks for the node and its services.
RegisterRequest, DeregisterBody, DeregisterEverywhereBody, CoordinateUpdateRequest:
  Datacenter: Datacenter to write to. Defaults to the agent's datacenter.
  Token: ACL token. Prefer the `X-Consul-Token` header.
  ReceivedBy: Internal. The agent that receives the request sets it.
  SwitchedBy: Internal. Agents use it to record who toggled maintenance mode.
RegisterRequest:
  Service: Service instance to register on the node.
  Check: Check to register.
  Checks: List of checks to register.
  SkipNodeUpdate: Leaves the node's own data unchanged if the node already exists.
  IsReturning: Internal. Agents set it when they re-register something that was previously in the catalog.
DeregisterBody:
  Node: Name of the node. Without `ServiceID` or `CheckID`, the node is deregistered with all its services and checks.
  ServiceID: Service instance to deregister, along with its checks.
  CheckID: Check to deregister.
  Address: Has no effect.
DeregisterEverywhereBody:
  Node: Node that runs the instance.
  ServiceID: Service instance to remove from both the catalog and its agent.
BulkRegisterReply:
  Registered: Number of registrations in the request.
  Changed: Number of registrations that changed the catalog.
  Errors: Registrations that failed. If there are any, nothing was registered.
ServiceNode:
  ServiceKind: Kind of proxy or gateway. Empty for a regular service.
  ServiceTags: Tags of the instance.
  ServiceAddress: Address of the instance. If empty, use `Address`.
  ServiceTaggedAddresses: Additional addresses of the instance, by name.
  ServiceWeights: Weights of the instance in DNS SRV records.
  ServiceMeta: Key-value metadata of the instance.
  ServicePort: Port of the instance.
  ServicePorts: Named ports of the instance.
  ServiceSocketPath: Unix socket that the instance listens on.
  ServiceEnableTagOverride: Whether other tools may change the instance's tags in the catalog.
  ServiceProxy: Proxy settings, if the instance is a mesh proxy or gateway.
  ServiceConnect: Service mesh settings of the instance.
  ServiceLocality: Region and zone of the instance.
NodeServices, NodeServiceList:
  Node: The requested node.
  Services: Service instances on the node.
CheckServiceNode, InstanceWithNullLists:
  Node: Node that runs the instance.
  Service: The service instance.
  Checks: Node checks, followed by the instance's service checks.
  Exclusive: For an exclusive name, `holder` or `standby`. Lookups of healthy instances return only the holder.
GatewayService:
  Gateway: The gateway.
  Service: Service that the gateway handles.
  GatewayKind: Kind of gateway, such as `ingress-gateway` or `terminating-gateway`.
  Port: Port of the ingress listener.
  Protocol: Protocol of the ingress listener.
  Hosts: Hostnames that the ingress gateway routes to the service.
  FromWildcard: Whether the service matched a `*` in the gateway's config entry.
  ServiceKind: Whether the target is a catalog `service` or an external `destination`.
GatewayService, LinkedService:
  CAFile: CA file that the terminating gateway uses to verify the service. Setting it enables TLS.
  CertFile: Client certificate that the terminating gateway presents to the service.
  KeyFile: Private key for `CertFile`.
  SNI: TLS server name that the terminating gateway sends to the service.
Named:
  Name: Name of the service or gateway.
ServiceSummary, GatewayConfig:
  Kind: Kind of proxy or gateway. Empty for a regular service.
  Name: Name of the service.
  Tags: Tags of all instances.
  Nodes: Node that each instance runs on.
  InstanceCount: Number of instances.
  ProxyFor: Services that the instances proxy.
  ChecksPassing: Number of passing checks.
  ChecksWarning: Number of checks in the warning state.
  ChecksCritical: Number of critical checks.
  ExternalSources: External systems that registered the instances, such as Kubernetes.
  GatewayConfig: How a gateway exposes the service.
  Addresses: Addresses where the gateway exposes the service.
Coordinate:
  Vec: Position in the network coordinate space, in seconds.
  Error: Estimated error of the coordinate. Lower is better.
  Adjustment: Correction added to distance estimates, in seconds.
  Height: Latency of the node's own network link, in seconds.
DatacenterMap:
  Datacenter: Name of the datacenter.
  AreaID: Network area. Coordinates are comparable only within an area.
  Coordinates: WAN coordinates of the datacenter's servers.
NodeCoordinate, CoordinateUpdateRequest:
  Node: Name of the node.
  Segment: Consul Enterprise network segment. Normally empty.
  Coord: Network coordinate of the node.
TargetGroup:
  targets: Address of the instance, as `host:port`.
  labels: Prometheus labels that describe the instance.

# --- Callers ---

Answer:
  Callers: Clients that looked up services during the period.
  Unused: Services that weren't looked up during the period.
  Unknown: Services without recorded lookups that a lacking source may have used.
  From: Start of the period covered, which can be later than requested.
  To: End of the period covered.
  Lacking: Sources whose lookups are missing for all or part of the period.
  Complete: Whether the result covers the whole requested period, with nothing missing, hidden or truncated.
  Hidden: Whether ACLs hid any callers or services.
  Truncated: Whether there were too many callers to return. The most recent ones are included.
  Time: When the result was computed.
Caller:
  Service: Service that was looked up.
  Datacenter: Datacenter of that service.
  Peer: Cluster peer of that service, if it is imported.
  Node: Agent that received the lookups.
  NodeDatacenter: Datacenter of that agent.
  Address: IP address of the client. Empty if it runs on the agent's machine.
  AddressNode: Node that has this IP address, if any.
  Via: How the service was looked up. One of `dns`, `http`, `watch`, `query` or `upstream`.
  Tag: Tag that the lookups filtered on.
  Detail: Name of the prepared query, or of the service whose proxy made the lookups.
  AccessorID: Accessor ID of the caller's token. Requires `acl:read`.
  TokenDescription: Description of the caller's token. Requires `acl:read`.
  Count: Number of lookups since `First`, even if the requested period is shorter.
  First: Time of the first lookup.
  Last: Time of the most recent lookup.
  Open: Whether the caller currently has a watch or stream open.
Lack:
  Node: Agent whose data is missing. Empty if the token can't read it, or if the reason isn't about one agent.
  Datacenter: Datacenter whose data is missing.
  Reason: Why data is missing. One of `down` (agent failed or left), `off` (feature disabled), `consul` (a Consul agent), `dropped` (entries dropped), `silent` (reports don't arrive), `gap` (counting was interrupted), `datacenter` (no data from that datacenter) or `peers` (lookups by cluster peers aren't visible).
  From: Start of the period without data.
  To: End of the period without data.

# --- KV store, sessions and transactions ---

DirEntry, KVOperation, KeyVersion:
  Key: Full path of the key.
  Flags: Unsigned 64-bit integer that applications can store with the key.
  Value: Value of the key.
DirEntry:
  LockIndex: Number of times the key has been locked.
  Session: ID of the session that holds the lock, if any.
Session:
  ID: UUID of the session.
  LockDelay: How long the session's locks can't be reacquired after it is invalidated, in nanoseconds.
  Node: Node that the session belongs to.
SessionBody:
  LockDelay: How long the session's locks can't be reacquired after it is invalidated. Defaults to `15s`.
  Node: Node that the session belongs to. Defaults to the agent's node.
  Checks: IDs of checks that invalidate the session when they become critical. Pass an empty list for none. Defaults to `serfHealth`.
Session, SessionBody:
  Name: Human-readable name of the session.
  Behavior: What happens to locked keys when the session is invalidated, either `release` or `delete`.
  TTL: Time after which the session expires unless it is renewed, such as `30s`.
  NodeChecks: IDs of node checks that invalidate the session when they become critical.
  ServiceChecks: Service checks that invalidate the session when they become critical.
  Checks: Legacy form of `NodeChecks` and `ServiceChecks`, as one list of check IDs.
ServiceCheckRef:
  ID: ID of the check.
Operation:
  KV: Operation on a key. Set only one of these four fields.
  Node: Operation on a node.
  Service: Operation on a service instance.
  Check: Operation on a check.
KVOperation:
  Verb: One of `set`, `cas`, `lock`, `unlock`, `get`, `get-or-empty`, `get-tree`, `check-index`, `check-session`, `check-not-exists`, `delete`, `delete-tree` or `delete-cas`.
  Index: Expected `ModifyIndex` of the key, for `cas`, `check-index` and `delete-cas`.
  Session: Session ID, for `lock`, `unlock` and `check-session`.
NodeOperation, ServiceOperation, CheckOperation:
  Verb: One of `get`, `set`, `cas`, `delete` or `delete-cas`.
  Service: Service instance to operate on.
  Check: Check to operate on.
NodeOperation:
  Node: Node to operate on.
ServiceOperation:
  Node: Name of the node that runs the instance.
TxnReadReply:
  Results: Results of the operations, if the transaction succeeded.
  Errors: Operations that failed, if the transaction was rolled back.
TxnResult:
  KV: Result of a key operation.
  Node: Result of a node operation.
  Service: Result of a service operation.
  Check: Result of a check operation.
TxnError:
  OpIndex: Zero-based position of the failed operation in the request.
  What: Error message.

# --- Prepared queries ---

PreparedQuery:
  ID: UUID of the query.
  Name: Name that you can use instead of the ID. For a template, the name prefix to match.
  Session: Session to tie the query to. The query is deleted when the session is invalidated.
  Token: ACL token to execute the query with, instead of the caller's. Redacted unless you have `acl:write`.
  Template: Settings that make the query a template for many names.
  Service: Service to look up, and how to filter it.
PreparedQuery, QueryExecuteReply:
  DNS: Settings for DNS responses.
QueryTemplate:
  Type: Type of template. Must be `name_prefix_match`.
  Regexp: Regular expression applied to the requested name. Its groups are available as `${match(N)}`.
  RemoveEmptyTags: Drops tags that are empty after interpolation.
QueryService:
  Service: Name of the service.
  Failover: Where to look if there are no healthy local instances.
  OnlyPassing: Omits instances in the warning state as well as critical ones.
  IgnoreCheckIDs: Checks to ignore when determining health.
  Near: Sorts results by round-trip time from this node. Also accepts `_agent` and `_ip`.
  Tags: Tags that an instance must have. Prefix a tag with `!` to exclude it.
  NodeMeta: Metadata that an instance's node must have.
  ServiceMeta: Metadata that an instance must have.
  Connect: Returns only mesh-capable instances, such as sidecar proxies.
  Peer: Returns instances imported from this cluster peer instead of local ones.
  Splits: Up to 16 parts of the service that share the lookups. Each execution returns the instances of one part.
QuerySplit:
  Tags: Tags that select the part, in addition to those of the query. Prefix a tag with `!` to exclude it.
  Weight: Relative share of the lookups, from 0 to 65535. A part with weight 0 gets none.
QueryFailover:
  NearestN: Number of other datacenters to try, nearest first.
  Datacenters: Datacenters to try in order, after the nearest ones.
  Targets: Datacenters and cluster peers to try in order, as an alternative to the other two fields.
FailoverTarget:
  Peer: Cluster peer to fail over to.
  Datacenter: Datacenter to fail over to.
QueryDNS:
  TTL: TTL of the DNS records, such as `10s`.
QueryExecuteReply:
  Service: Name of the service that was looked up.
  Nodes: Matching instances.
  Datacenter: Datacenter that provided the instances.
  Failovers: Number of failover targets that were tried.
  Splits: With `weighted`, the query's parts whose weight is above 0.
QueryExplainReply:
  Query: The query that matches the name, with its template filled in.

# --- History ---

HistoryPage:
  Rows: Records on this page.
  Cursor: Cursor to pass to get the next page.
  More: Whether the next page may have rows. It can be true even if this page is empty.
  Reset: Whether you must discard the rows from earlier pages.
  Node: Agent whose history was read.
  Start: When that agent's history begins.
  Recorded: Whether values are recorded for the requested key.
  StoppedSeconds: How long recording has been interrupted, if it is currently stopped.
  Unreachable: Servers that didn't respond but may have a history. Set with `?optional` if no history was found.
  RecordedIndex: Raft index up to which every change to the requested key is either recorded or covered by a gap.
CheckTransition, CatalogChange, KeyVersion, ObjectChange:
  Time: When the change was recorded.
  Sequence: Sequence number of the row in this history.
  Index: Raft index of the change.
  Action: What happened, such as `created`, `modified` or `deleted`.
  Author: Who made the change, if known.
  Node: Name of the affected node.
CheckTransition:
  OldStatus: Status before the change. Empty for a new check.
  Status: Status after the change. Empty for a removed check.
  Output: Output of the check at the time.
CatalogChange:
  Kind: Whether a node or a service instance changed.
  Override: The instance's override, as flags of `services set`.
KeyVersion:
  AfterGap: Whether versions just before this one may be missing.
ObjectChange:
  Kind: Kind of object, such as `token`, `policy`, `intention`, a config entry kind, or the `holder` or another `claimant` of an exclusive name.
  Name: Name of the object. For an intention, its destination.
  Source: For an intention, its source. For a prepared query, its split. For a holder or claimant, the instance.
ChangeAuthor:
  AccessorID: Accessor ID of the token that made the change.
  Description: The token's description at the time.
  Agent: Agent that received the request.
HealthPeriod:
  Node: Name of the node.
  ServiceID: ID of the service instance. Empty if the period describes the node.
  State: One of `critical`, `warning`, `maintenance`, `deregistered`, `starting` (waiting for the first check) or `registered` (the instance's whole lifetime).
  Count: Number of short periods merged into this one. If greater than 1, the state wasn't continuous.
HealthPeriod, HistoryGap:
  StartTime: Start of the period.
  EndTime: End of the period. Empty if it is ongoing.
HistoryGap:
  Reason: Why changes may be missing.
  Tables: History tables that are affected.
ErasureStatus:
  Erased: Agents that have erased the values.
  Pending: Agents that may still store and show the values.

# --- Operator ---

KeyBody:
  Key: Gossip encryption key, in base64.
KeyringResponse:
  WAN: Whether this result is for the WAN pool rather than a LAN pool.
  Datacenter: Datacenter of the gossip pool.
  Segment: Consul Enterprise network segment. Always empty.
  Messages: Error messages, by node name.
  Keys: Number of nodes that have each key installed.
  PrimaryKeys: Number of nodes that encrypt with each key.
  NumNodes: Number of nodes in the pool.
  Error: Error message, if the operation failed in this pool.
RaftConfigurationResponse:
  Servers: Servers in the Raft configuration.
  Index: Raft index of this configuration.
RaftServer, ServerHealth, AutopilotServer, ComparedServer, ServerReport:
  ID: Raft ID of the server, which is its node ID.
  Node: Node name of the server.
  Name: Node name of the server.
  Address: Raft address of the server, as `host:port`.
  Leader: Whether the server is the leader.
  Voter: Whether the server is a voter.
  ProtocolVersion: Raft protocol version of the server.
  Version: Version that the server advertises.
  LastIndex: Index of the server's last log entry.
  LastTerm: Raft term of the server's last log entry.
  LastContact: Time since the server last had contact with the leader.
  Progress: How far the server has caught up, if it is lagging.
  SerfStatus: Gossip status of the server, such as `alive` or `failed`.
  NodeStatus: Gossip status of the server, such as `alive` or `failed`.
  Healthy: Whether autopilot considers the server healthy.
  StableSince: When `Healthy` last changed.
  Problem: Why the server's data is out of date, if it is.
  ProblemSince: When that problem began.
AutopilotServer:
  RedundancyZone: Redundancy zone of the server.
  ReadReplica: Whether the server is a read replica.
  Status: One of `leader`, `voter` or `non-voter`.
  Meta: Key-value metadata of the server's node.
  NodeType: One of `voter`, `read-replica`, `zone-voter` or `zone-standby`.
TransferLeaderResponse:
  Success: Whether leadership was transferred.
StateComparison:
  RaftIndex: Raft index at which the servers' data was compared.
  Time: When the comparison ran (RFC 3339).
  HasMajority: Whether a majority of voters have the same data. Only then can a differing server be repaired.
  Servers: Result for each server. Empty until the first comparison.
ComparedServer:
  Status: One of `agrees`, `differs` or `unknown`.
  Digest: Checksum of the server's data.
  Tables: Tables that differ.
  Reason: Why the server wasn't compared.
ReplicationReport:
  PrimaryDatacenter: Name of the primary datacenter.
  IsPrimaryReplaced: Whether the primary is no longer the cluster that the data came from. If so, replication has stopped.
  Replications: Status for each kind of data. Empty in the primary datacenter.
ReplicationState:
  Kind: Kind of data being replicated.
  LagSeconds: Seconds since this data was last in sync with the primary datacenter.
  Error: Error from the last attempt. Empty if it succeeded.
AutopilotConfig:
  CleanupDeadServers: Removes failed servers automatically.
  LastContactThreshold: Maximum time a server can go without leader contact and still count as healthy.
  MaxTrailingLogs: Maximum number of log entries a server can lag behind and still count as healthy.
  MinQuorum: Minimum number of voters to keep when removing failed servers.
  ServerStabilizationTime: How long a new server must be healthy before it becomes a voter.
  RedundancyZoneTag: Node metadata key that holds a server's redundancy zone.
  DisableUpgradeMigration: Consul Enterprise upgrade setting. Has no effect.
  UpgradeVersionTag: Consul Enterprise upgrade setting. Has no effect.
OperatorHealthReply, AutopilotState:
  Healthy: Whether all servers are healthy.
  FailureTolerance: Number of voters that can fail without losing quorum.
  OptimisticFailureTolerance: Number of servers that can fail one after another, if a standby replaces each failed voter in time.
  Servers: Health of each server.
  Leader: ID of the leader.
  Voters: IDs of the voters.
  RedundancyZones: Redundancy zones, by name.
  ReadReplicas: IDs of the read replicas.
AutopilotZone:
  Servers: IDs of the servers in the zone.
  Voters: IDs of the voters in the zone.
  FailureTolerance: Number of servers that can fail while the zone still has a healthy one.
Usage, ServiceUsage:
  Usage: Catalog counts, by datacenter.
  Nodes: Number of nodes.
  Services: Number of distinct service names.
  ServiceInstances: Number of service instances.
  ConnectServiceInstances: Number of service mesh instances, by kind.
  BillableServiceInstances: Number of instances, not counting proxies, gateways and servers.

# --- Ranges ---

RangeList:
  Prefixes: KV prefixes that are stored in ranges.
  Ranges: All ranges, in key order.
  Draining: Servers that are being drained of replicas.
  PreventsRollback: Whether the cluster has ever had a ranged prefix. If so, a release without ranges can't read its data.
PrefixStatus, PrefixSettings:
  Prefix: The KV prefix.
  Depth: Number of path segments after the prefix that name a key group. If 0, the prefix is never split. It can't be changed later.
  Replicas: Number of replicas of each range.
  MaxSize: Size limit of the prefix, in bytes. 0 means no limit.
  SplitSize: Size in bytes at which a range is split.
  Size: Current size in bytes. Null if the size of any range is unknown.
  State: One of `creating`, `ready` or `deleting`.
RangeStatus:
  ID: ID of the range.
  Prefix: Ranged prefix that the range belongs to.
  Start: Key at which the range starts (inclusive).
  End: Key at which the range ends (exclusive). Empty means the end of the prefix.
  Keys: Number of keys. Null if unknown.
  Size: Size in bytes. Null if unknown.
  WriteRate: Writes per second. Null if unknown.
  Leader: Server that leads the range. Empty if it has no leader.
  Replicas: Replicas of the range.
  State: Summary of the range's condition, such as `healthy` or `no leader`.
  Healthy: Whether the range has a leader that all its voters follow.
  FailureTolerance: Number of replicas that can fail without losing quorum.
  Recovery: What a recovery would do. Set only if the range has lost quorum.
ReplicaStatus:
  ID: ID of the replica.
  Server: Name of the server that hosts the replica.
  ServerID: ID of that server.
  Zone: Zone of that server.
  Process: Number of the range process that runs the replica.
  Voter: Whether the replica is a voter.
  Healthy: Whether the replica is reachable and in sync.
  Problem: Why the replica has stopped applying its log, if it has.
RecoveryPlan:
  Survivor: Reachable server with the most recent log. Empty if there is none.
  Lost: Servers whose replicas would be abandoned.
  Starting: Servers whose replicas are still starting. A recovery waits for them.
DrainReply:
  Server: Server being drained.
  Remaining: IDs of the ranges that still have a replica on the server.
  Obstacle: Why those replicas can't be moved right now, if anything prevents it.
RecoverReply:
  Server: Server whose replica the range was recovered from. For multiple ranges, a comma-separated list.

# --- Config entries ---

ServiceDefaults:
  Kind: Must be `service-defaults`.
  Name: Service that the defaults apply to.
ProxyDefaults:
  Kind: Must be `proxy-defaults`.
  Name: Must be `global`.
  Config: Free-form settings for all proxies, such as the default protocol.
  FailoverPolicy: Default failover order. Has no effect.
ServiceRouter:
  Kind: Must be `service-router`.
  Name: Service whose requests are routed.
  Routes: Routes in order of priority. Requests that match none go to the service itself.
ServiceSplitter:
  Kind: Must be `service-splitter`.
  Name: Service whose traffic is split.
  Splits: Destinations and their weights, which must add up to 100.
ServiceResolver:
  Kind: Must be `service-resolver`.
  Name: Service that the resolver applies to.
  DefaultSubset: Subset to use when a request doesn't name one.
  Subsets: Named subsets of the service's instances.
  Redirect: Another service, subset or location to send all traffic to.
  Failover: Where to send traffic when no instance is healthy, by subset name or `*`.
  RequestTimeout: Timeout for an HTTP request to the service.
  LoadBalancer: Load balancing settings.
IngressGateway:
  Kind: Must be `ingress-gateway`.
  Defaults: Default connection limits for the gateway's services.
TerminatingGateway:
  Kind: Must be `terminating-gateway`.
  Services: Services outside the mesh that the gateway connects to.
APIGateway:
  Kind: Must be `api-gateway`.
  Defaults: Default connection limits for the gateway's services.
IngressGateway, TerminatingGateway, APIGateway:
  Name: Service name of the gateway.
  TLS: TLS settings for all listeners.
  Listeners: Ports that the gateway listens on.
ServiceIntentions:
  Kind: Must be `service-intentions`.
  Name: Destination service, or `*` for all services.
  Sources: Source services, and what each of them may do.
Mesh:
  Kind: Must be `mesh`.
  Name: Always `mesh`.
  TransparentProxy: Mesh-wide settings for transparent proxies.
  AllowEnablingPermissiveMutualTLS: Has no practical effect, because proxies always require mTLS.
  ValidateClusters: Has no effect. Envoy doesn't check that the clusters in its routes exist.
  TLS: TLS settings for connections between proxies.
  HTTP: Mesh-wide HTTP settings.
  Peering: Mesh-wide cluster peering settings.
ExportedServices:
  Kind: Must be `exported-services`.
  Name: Must be `default`.
  Services: Services to export to cluster peers.
SamenessGroup:
  Kind: Must be `sameness-group`. The entry is stored, but has no effect.
  Name: Name of the group.
  DefaultForFailover: Marks the group as the default for failover. Has no effect.
  IncludeLocal: Includes the local partition in the group. Has no effect.
  Members: Partitions and peers in the group. Has no effect.
ControlPlaneRequestLimit:
  Kind: Must be `control-plane-request-limit`. Its limits are never enforced, so use `limits.request_limits` instead.
  Name: Name of the entry.
  Mode: One of `permissive`, `enforcing` or `disabled`. No mode enforces the limits.
  ACL: Rate limits for ACL requests. Not enforced.
  Catalog: Rate limits for catalog requests. Not enforced.
  ConfigEntry: Rate limits for config entry requests. Not enforced.
  ConnectCA: Rate limits for mesh CA requests. Not enforced.
  Coordinate: Rate limits for network coordinate requests. Not enforced.
  DiscoveryChain: Rate limits for discovery chain requests. Not enforced.
  ServerDiscovery: Rate limits for server discovery requests. Not enforced.
  Health: Rate limits for health requests. Not enforced.
  Intention: Rate limits for intention requests. Not enforced.
  KV: Rate limits for KV requests. Not enforced.
  Tenancy: Rate limits for tenancy requests. Not enforced.
  PreparedQuery: Rate limits for prepared query requests. Not enforced.
  Session: Rate limits for session requests. Not enforced.
  Txn: Rate limits for transaction requests. Not enforced.
  AutoConfig: Rate limits for auto-config requests. Not enforced.
  FederationState: Rate limits for federation state requests. Not enforced.
  Internal: Rate limits for internal requests. Not enforced.
  PeerStream: Rate limits for peer stream requests. Not enforced.
  Peering: Rate limits for peering requests. Not enforced.
  DataPlane: Rate limits for dataplane requests. Not enforced.
  DNS: Rate limits for DNS requests. Not enforced.
  Subscribe: Rate limits for subscription requests. Not enforced.
  Resource: Rate limits for resource API requests. Not enforced.
GlobalRateLimit:
  Kind: Must be `rate-limit`. Its limits are never enforced, so use `limits.request_limits` instead.
  Name: Must be `global`.
  Config: Cluster-wide rate limits. Not enforced.
ControlPlaneRequestLimit, Rates, GlobalRates:
  ReadRate: Reads per second. Not enforced.
  WriteRate: Writes per second. Not enforced.
  Priority: Gives these limits priority over the servers' own. Has no effect.
  ExcludeEndpoints: RPC endpoints to exempt from the limits. Has no effect.
HTTPRoute:
  Kind: Must be `http-route`.
  Rules: Rules that match requests and send them to services.
  Hostnames: Hostnames that the route applies to.
TCPRoute:
  Kind: Must be `tcp-route`.
  Services: Service to forward connections to.
HTTPRoute, TCPRoute:
  Name: Name of the route.
  Parents: API gateways and listeners that the route attaches to.
APIGateway, HTTPRoute, TCPRoute:
  Status: Status of the entry, as determined by the servers.
InlineCertificate:
  Kind: Must be `inline-certificate`.
  Certificate: Certificate in PEM format.
  PrivateKey: Private key in PEM format.
FileSystemCertificate:
  Kind: Must be `file-system-certificate`.
  Certificate: Path to the certificate on the gateway's machine.
  PrivateKey: Path to the private key on the gateway's machine.
InlineCertificate, FileSystemCertificate:
  Name: Name that listeners use to refer to the certificate.
JWTProvider:
  Kind: Must be `jwt-provider`. The entry is stored, but proxies don't verify JWTs.
  Name: Name of the provider.
  JSONWebKeySet: Source of the keys that sign the tokens.
  Issuer: Expected `iss` claim.
  Audiences: Accepted `aud` claims.
  Locations: Where to find the token in a request.
  Forwarding: How to pass the token's payload on to the service.
  ClockSkewSeconds: Clock skew to tolerate when checking expiry, in seconds.
  CacheConfig: Cache settings for verified tokens.
? >-
  ServiceDefaults, ProxyDefaults, ServiceRouter, ServiceSplitter, ServiceResolver, IngressGateway, TerminatingGateway,
  ServiceIntentions, Mesh, ExportedServices, SamenessGroup, ControlPlaneRequestLimit, GlobalRateLimit, APIGateway, HTTPRoute,
  TCPRoute, InlineCertificate, FileSystemCertificate, JWTProvider
: Meta: Key-value metadata of the config entry.
ConfigEntryLocation:
  Kind: Kind of the config entry.
  Name: Name of the config entry.
  Datacenter: Datacenter that would execute a write to the entry.

ServiceDefaults, UpstreamConfig, IngressListener, APIGatewayListener, Chain:
  Protocol: One of `tcp`, `http`, `http2` or `grpc`.
ServiceDefaults, UpstreamConfiguration:
  ExternalSNI: TLS server name to use if the service is outside the mesh.
  UpstreamConfig: Settings for the service's connections to its upstreams.
  Destination: External addresses that the service represents, reached through a terminating gateway.
  MaxInboundConnections: Maximum number of concurrent inbound connections per instance.
  LocalConnectTimeoutMs: Timeout for connecting to the local application, in milliseconds.
  LocalRequestTimeoutMs: Timeout for an HTTP request to the local application, in milliseconds.
  BalanceInboundConnections: Set to `exact_balance` to spread inbound connections evenly over Envoy's threads.
  RateLimits: Inbound rate limits. Not supported. The proxy rejects all traffic.
  Overrides: Settings for individual upstreams.
  Defaults: Settings for all upstreams.
UpstreamConfig:
  Name: Upstream service that the override applies to.
  Peer: Cluster peer of that service. Applies only in an override.
  EnvoyListenerJSON: Custom Envoy listener. Not supported. The upstream stays closed.
  EnvoyClusterJSON: Custom Envoy cluster. Not supported. The upstream stays closed.
  ConnectTimeoutMs: Timeout for connecting to the upstream, in milliseconds.
  BalanceOutboundConnections: Set to `exact_balance` to spread outbound connections evenly over Envoy's threads.
UpstreamConfig, HTTPRouteService, RouteService:
  Limits: Connection and request limits for the upstream.
PassiveHealthCheck:
  Interval: Interval between ejection sweeps, in nanoseconds.
  MaxFailures: Consecutive failures after which an instance is ejected.
  Consecutive5xx: Consecutive 5xx responses after which an instance is ejected.
  ConsecutiveGatewayFailure: Consecutive 502, 503 or 504 responses after which an instance is ejected.
  EnforcingConsecutive5xx: Percent chance that an instance is actually ejected after consecutive 5xx responses.
  EnforcingConsecutiveGatewayFailure: Percent chance that an instance is actually ejected after consecutive gateway failures.
  MaxEjectionPercent: Maximum percentage of instances that can be ejected at once.
  BaseEjectionTime: How long an instance stays ejected, in nanoseconds. It grows with repeated ejections.
ExternalDestination:
  Addresses: Hostnames or IP addresses of the destination.
  Port: Port of the destination.
ServiceRateLimits, InstanceRateLimit, RouteRateLimit:
  InstanceLevel: Rate limit for each instance. Not supported.
  RequestsPerSecond: Average number of requests allowed per second. Not supported.
  RequestsMaxBurst: Number of requests allowed in a burst. Not supported.
  Routes: Rate limits for individual paths. Not supported.
FailoverPolicy:
  Mode: Either `sequential` or `order-by-locality`. Has no effect, because targets are always tried in order.
  Regions: Preferred regions for failover. Has no effect.
LocalityPriority:
  Mode: Either `none` or `failover`. Has no effect.
ServiceRoute, RouteMatch:
  Match: Conditions that a request must meet. If empty, every request matches.
  Destination: Where to send matching requests.
  HTTP: Conditions on the HTTP request.
RouteHTTP, PermissionHTTP:
  Header: Header conditions, all of which must match.
  QueryParam: Query parameter conditions, all of which must match.
  CaseInsensitive: Ignores case when matching the path.
RouteHeader, PermissionHeader, HeaderMatch, HeaderLocation:
  Name: Name of the header.
  Invert: Inverts the match.
RouteQueryParam, QueryMatch:
  Name: Name of the query parameter.
RouteHeader, PermissionHeader, RouteQueryParam:
  Present: Matches any value, as long as one is present.
  Exact: Matches this exact value.
  Prefix: Matches values that start with this string.
  Suffix: Matches values that end with this string.
  Contains: Matches values that contain this string.
  Regex: Matches values against this regular expression.
  IgnoreCase: Ignores case when comparing the value.
RouteDestination, ServiceSplit, ResolverRedirect, ResolverFailover, FailoverTarget:
  Service: Service to send traffic to. Defaults to the service that the entry is for.
  ServiceSubset: Subset of that service, as defined by its resolver.
RouteDestination, RetryFilter:
  RequestTimeout: Timeout for the whole request, including retries.
  IdleTimeout: How long a request may be idle.
  PrefixRewrite: Replacement for the matched path prefix.
  NumRetries: Maximum number of retries.
HeaderModifiers:
  Add: Headers to add, keeping any existing values.
  Set: Headers to set, replacing any existing values.
  Remove: Names of headers to remove.
ServiceSplit, ChainSplit:
  Weight: Percentage of the traffic that this split receives.
ServiceResolver, ChainResolver, ChainTarget:
  ConnectTimeout: Timeout for connecting to an instance.
ResolverSubset:
  Filter: Filter expression that selects the instances, such as `Service.Meta.version == v2`.
  OnlyPassing: Omits instances in the warning state as well as critical ones.
ResolverRedirect:
  Datacenter: Datacenter to redirect to.
  Peer: Cluster peer to redirect to.
ResolverFailover:
  Datacenters: Datacenters to try, in order.
  Targets: Failover targets to try, in order.
ResolverFailover, ChainFailover:
  Policy: Failover order. Has no effect, because targets are always tried in order.
LoadBalancer, RingHashConfig, LeastRequestConfig:
  Policy: One of `random`, `round_robin`, `least_request`, `ring_hash` or `maglev`.
  RingHashConfig: Settings for the `ring_hash` policy.
  LeastRequestConfig: Settings for the `least_request` policy.
  HashPolicies: What to hash for the `ring_hash` and `maglev` policies.
  MinimumRingSize: Minimum number of entries in the hash ring.
  MaximumRingSize: Maximum number of entries in the hash ring.
  ChoiceCount: Number of random instances to compare when picking the least busy one.
HashPolicy:
  Field: Part of the request to hash. One of `header`, `cookie` or `query_parameter`.
  FieldValue: Name of that header, cookie or query parameter.
  CookieConfig: Settings for the cookie that the proxy generates if it is missing.
  SourceIP: Hashes the client's IP address instead of a field.
  Terminal: Skips the remaining hash policies if this one produces a hash.
CookieConfig:
  Session: Generates a session cookie, which has no expiry time.
  TTL: Lifetime of the cookie, in nanoseconds.
  Path: Path attribute of the cookie.
GatewayTLS:
  Enabled: Serves TLS with a certificate from the mesh CA.
SecretDiscovery:
  ClusterName: Envoy cluster of the secret discovery service. Not supported.
  CertResource: Name of the certificate to fetch from it. Not supported.
IngressListener, APIGatewayListener:
  Name: Name of the listener, which routes can refer to.
  Hostname: Hostname that the listener accepts requests for.
  Port: Port to listen on.
  Services: Services to expose on this listener.
  TLS: TLS settings for this listener.
  Override: Policy that overrides route-level policies.
  Default: Policy for routes that don't define one.
IngressService:
  Name: Service to expose, or `*` for all services with the listener's protocol.
  Hosts: Hostnames that route to the service.
IngressService, HTTPRouteService, RouteService:
  TLS: TLS settings for this service.
LinkedService:
  Name: Service that the gateway connects to, or `*` for all services.
  DisableAutoHostRewrite: Keeps the original `Host` header instead of rewriting it to the service's hostname.
MeshTransparentProxy, MeshPeering:
  MeshDestinationsOnly: Blocks traffic from transparent proxies to destinations outside the mesh.
  PeerThroughMeshGateways: Sends peering control traffic through mesh gateways. Not supported.
MeshTLS:
  Incoming: TLS settings for inbound connections.
  Outgoing: TLS settings for outbound connections.
MeshHTTP, IncomingHTTP, RequestNormalization:
  SanitizeXForwardedClientCert: Removes the `X-Forwarded-Client-Cert` header from requests.
  Incoming: Settings for inbound HTTP requests.
  RequestNormalization: How requests are normalized before intentions are applied.
  InsecureDisablePathNormalization: Disables path normalization. This can let attackers bypass path-based intentions.
  MergeSlashes: Merges consecutive slashes in the path.
  PathWithEscapedSlashesAction: Envoy action for paths with escaped slashes, such as `REJECT_REQUEST`.
  HeadersWithUnderscoresAction: Action for header names with underscores. One of `ALLOW`, `REJECT_REQUEST` or `DROP_HEADER`.
ExportedService, ExportedName:
  Name: Name of the exported service.
  Consumers: Peers that may use the service.
  Datacenter: Datacenter of the service.
ServiceConsumer:
  Peer: Cluster peer to export the service to.
SamenessMember:
  Peer: Cluster peer that belongs to the group.
ListenerTLS:
  Certificates: Certificate config entries to serve.
  MinVersion: Minimum TLS version, such as `TLSv1_2`.
  MaxVersion: Maximum TLS version, such as `TLSv1_3`.
EntryReference:
  Kind: Kind of the referenced config entry.
  Name: Name of the referenced config entry.
  SectionName: For a gateway, the name of one listener. If empty, the reference applies to all listeners.
ExternalAuthorization:
  Enabled: Enables external authorization. Not supported.
EntryStatus, Condition:
  Conditions: Results of validating and binding the entry.
  Type: Aspect that the condition describes, such as `Accepted` or `Bound`.
  Status: Whether the condition holds, as `True` or `False`.
  Reason: Machine-readable reason for the status.
  Message: Human-readable explanation.
  Resource: Gateway, listener or other entry that the condition is about.
  LastTransitionTime: When the status last changed.
HTTPRouteRule, HTTPRouteService, RouteService:
  Name: Service to send traffic to.
  Weight: Share of the traffic, relative to the rule's other services.
  Filters: Filters to apply to requests.
  ResponseFilters: Filters to apply to responses.
  Matches: Conditions for the rule. A request must meet one of them.
  Services: Services that receive the matching requests.
RequestFilters, ResponseFilters:
  Headers: Changes to make to the headers.
  URLRewrite: How to rewrite the request path.
  RetryFilter: Retry settings.
  TimeoutFilter: Timeout settings.
  ExtProc: External processors. Not supported. The affected requests are rejected.
URLRewrite:
  Path: Replacement for the matched path prefix.
TimeoutFilter:
  RequestTimeout: Timeout for the whole request, in nanoseconds.
  IdleTimeout: How long a request may be idle, in nanoseconds.
ExternalProcessor, ProcessorOverrides, Processing, ProcessingModes:
  StatPrefix: Statistics prefix that identifies the external processor. Not supported.
  Mode: How the external processor applies to the route. Not supported.
  Overrides: Processor settings for this route. Not supported.
  Processing: Parts of the traffic to send to the processor. Not supported.
  Request: Parts of the request to send to the processor. Not supported.
  Response: Parts of the response to send to the processor. Not supported.
  HeadersMode: Whether to send headers to the processor. Not supported.
  BodyMode: How to send the body to the processor. Not supported.
  TrailersMode: Whether to send trailers to the processor. Not supported.
  MaxBodyBytes: Maximum body size to send to the processor. Not supported.
RequestMatch:
  Headers: Header conditions, all of which must match.
  Method: HTTP method to match. If empty, all methods match.
  Path: Condition on the path.
  Query: Query parameter conditions, all of which must match.
HeaderMatch:
  Match: Type of comparison. One of `exact`, `prefix`, `suffix`, `regex` or `present`.
PathMatch:
  Match: Type of comparison. One of `exact`, `prefix` or `regex`.
QueryMatch:
  Match: Type of comparison. One of `exact`, `regex` or `present`.
HeaderMatch, PathMatch, QueryMatch:
  Value: Value to compare with.
JWTRequirement, ProviderReference, ClaimVerification:
  Providers: JWT providers whose tokens are accepted.
  Name: Name of a `jwt-provider` config entry.
  VerifyClaims: Claims that the token must have.
  Path: Path to the claim in the token's payload.
  Value: Value that the claim must have.
KeySet, LocalKeySet, RemoteKeySet:
  Local: Key set that is available locally.
  Remote: Key set to fetch from a server.
  JWKS: The key set, encoded in base64.
  Filename: File that contains the key set.
  URI: URL of the key set.
  RequestTimeoutMs: Timeout for fetching the key set, in milliseconds.
  CacheDuration: How long to cache the key set, in nanoseconds.
  FetchAsynchronously: Fetches the key set at startup instead of on the first request.
  UseSNI: Sends the server's hostname in the TLS handshake.
  RetryPolicy: How to retry a failed fetch.
  JWKSCluster: Settings for the connection to the key server.
KeySetRetryPolicy, RetryBackOff:
  NumRetries: Maximum number of retries.
  RetryPolicyBackOff: Backoff between retries.
  BaseInterval: Initial delay between retries, in nanoseconds.
  MaxInterval: Maximum delay between retries, in nanoseconds.
KeySetCluster, KeySetCertificates, TrustedCA, CertificateProvider:
  DiscoveryType: How Envoy resolves the key server, such as `STRICT_DNS`.
  TLSCertificates: How to verify the key server's certificate.
  ConnectTimeout: Timeout for connecting to the key server, in nanoseconds.
  TrustedCA: CA certificates to trust.
  CaCertificateProviderInstance: Envoy certificate provider that supplies the CA certificates.
  Filename: File that contains the CA certificates.
  EnvironmentVariable: Environment variable that contains the CA certificates.
  InlineString: The CA certificates as a string.
  InlineBytes: The CA certificates as bytes.
  InstanceName: Name of the certificate provider instance.
  CertificateName: Name of the certificate within that provider.
JWTLocation, HeaderLocation, NamedLocation, JWTForwarding, JWTCache:
  Header: Header that carries the token.
  QueryParam: Query parameter that carries the token.
  Cookie: Cookie that carries the token.
  Name: Name of the query parameter or cookie.
  ValuePrefix: Text that precedes the token in the header, such as `Bearer`.
  Forward: Keeps the header when the request is passed to the service.
  HeaderName: Header in which to pass the token's payload to the service.
  PadForwardPayloadHeader: Adds base64 padding to that header.
  Size: Number of verified tokens to cache.

# --- Intentions ---

SourceIntention:
  Name: Source service, or `*` for all services.
  Peer: Cluster peer of the source service.
  Type: Type of source. Always `consul`.
  LegacyID: UUID of an intention that was created through the ID-based API.
  LegacyMeta: Metadata of a legacy intention.
  LegacyCreateTime: When a legacy intention was created.
  LegacyUpdateTime: When a legacy intention was last updated.
SourceIntention, Intention:
  Action: Whether to `allow` or `deny` connections. Empty if `Permissions` is set.
  Permissions: Rules for individual HTTP requests. The first match applies.
  Precedence: Computed priority. If several intentions match, the highest wins.
  Description: Free-form description of the intention.
Intention:
  ID: UUID of the intention, if it was created through the ID-based API.
  SourceName: Source service, or `*` for all services.
  SourceNS: Namespace of the source. Only `default` exists.
  SourcePeer: Cluster peer of the source service.
  SourceSamenessGroup: Consul Enterprise sameness group of the source. Has no effect.
  SourceType: Type of source. Always `consul`.
  DestinationName: Destination service, or `*` for all services.
  DestinationNS: Namespace of the destination. Only `default` exists.
  DefaultAddr: Legacy field that has no effect.
  DefaultPort: Legacy field that has no effect.
  Meta: Key-value metadata of the intention.
  CreatedAt: When the intention was created.
  UpdatedAt: When the intention was last updated.
IntentionPermission:
  Action: Whether to `allow` or `deny` matching requests.
  HTTP: Conditions that a request must meet.
Authorization, AuthorizationReply:
  Target: Name of the destination service.
  ClientCertURI: SPIFFE URI from the client's certificate.
  ClientCertSerial: Serial number of the client's certificate.
  Authorized: Whether the connection is allowed.
  Reason: Why the connection is allowed or denied.

# --- Mesh CA ---

Roots:
  ActiveRootID: ID of the root that signs new certificates.
  TrustDomain: SPIFFE trust domain of the cluster.
  Roots: Root certificates to trust. There are several during a rotation.
CaRoot:
  ID: SHA-1 fingerprint of the root certificate.
  Name: Human-readable name of the root.
  SerialNumber: Serial number of the root certificate.
  SigningKeyID: ID of the key that signs leaf certificates.
  ExternalTrustDomain: Trust domain that the root was created for.
  NotBefore: When the certificate becomes valid.
  NotAfter: When the certificate expires.
  RootCert: Root certificate in PEM format.
  IntermediateCerts: Intermediate and cross-signed certificates in PEM format.
  Active: Whether this is the active root.
  RotatedOutAt: When another root replaced this one.
  PrivateKeyType: Type of the key, either `ec` or `rsa`.
  PrivateKeyBits: Size of the key, in bits.
CaConfiguration, Configuration:
  ClusterID: UUID of the cluster, which is part of its trust domain.
  Provider: CA provider, either `consul` (built in) or `vault`.
  Config: Provider settings, such as `LeafCertTTL`.
  State: Internal state of the provider.
  ForceWithoutCrossSigning: Rotates the root even if the old one can't cross-sign it. Connections can fail until all proxies have new certificates.
IssuedCertificate:
  SerialNumber: Serial number of the certificate, in hexadecimal.
  CertPEM: Certificate in PEM format.
  PrivateKeyPEM: Private key in PEM format.
  Service: Service that the certificate identifies.
  ServiceURI: SPIFFE URI of that service.
  Agent: Node that the certificate identifies, for an agent certificate.
  AgentURI: SPIFFE URI of that agent.
  ValidAfter: When the certificate becomes valid.
  ValidBefore: When the certificate expires.

# --- Discovery chains and topology ---

DiscoveryChainReply, Chain:
  Chain: The compiled routing rules for the service.
  Datacenter: Datacenter that the chain was compiled for.
  CustomizationHash: Hash of the overrides that affected the chain, if any.
  Default: Whether no router, splitter or resolver config entry affects the chain.
  ServiceMeta: Metadata from the service's `service-defaults` entry.
  StartNode: Key in `Nodes` where routing begins.
  Nodes: Routers, splitters and resolvers in the chain, by name.
  Targets: Sets of instances that the chain can resolve to, by ID.
  AutoVirtualIPs: Virtual IPs assigned to the service automatically.
  ManualVirtualIPs: Virtual IPs assigned to the service manually.
ChainNode:
  Type: One of `router`, `splitter` or `resolver`.
  Name: Name of this step in the chain.
  Routes: Routes, for a router.
  Splits: Splits, for a splitter.
  Resolver: Resolver settings, for a resolver.
  LoadBalancer: Load balancing settings that apply at this step.
ChainRoute, ChainSplit:
  Definition: The route or split as defined in the config entry.
  NextNode: Key in the chain's `Nodes` that the traffic goes to next.
ChainResolver, ChainFailover:
  RequestTimeout: Timeout for an HTTP request, in nanoseconds.
  Default: Whether the resolver was generated because the service has no `service-resolver` entry.
  Target: ID of the primary target.
  Failover: Where to send traffic if the primary target has no healthy instances.
  Targets: IDs of the failover targets, in order.
ChainTarget:
  ID: ID of the target within the chain.
  Service: Name of the service.
  ServiceSubset: Name of the subset, if any.
  Subset: Definition of that subset.
  Datacenter: Datacenter of the instances.
  Peer: Cluster peer of the instances, if they are imported.
  External: Whether the target is outside the mesh.
  SNI: TLS server name used to connect to the target.
  Name: Name of the target's Envoy cluster.
ChainOverrides:
  OverrideMeshGateway: Mesh gateway mode to use instead of the configured one.
  OverrideProtocol: Protocol to use instead of the configured one.
  OverrideConnectTimeout: Connection timeout to use instead of the configured one.
Topology:
  IsEnabled: Whether the service mesh is enabled.
  IsFiltered: Whether ACLs may have hidden callers or upstreams.
  IsTransparent: Whether the service uses a transparent proxy.
  Kind: Kind of gateway, or `destination` for an address outside the catalog. Empty for a regular service.
  Proxies: Number of proxies for the service, including mesh-native instances.
  Gateway: Terminating gateway in front of the service, if any.
  Callers: Services that connect to this one, with problems listed first.
  Upstreams: Services that this one connects to, with problems listed first.
  TotalCallers: Total number of callers, including those omitted from the response.
  TotalUpstreams: Total number of upstreams, including those omitted from the response.
Neighbour:
  Name: Name of the caller or upstream. `*` stands for all other services.
  Kind: One of `ingress-gateway`, `api-gateway`, `destination` or `prepared_query`. Empty for a regular service.
  Datacenter: Datacenter of the caller or upstream.
  Peer: Cluster peer of the caller or upstream.
  IsUsed: Whether a proxy or gateway is configured for the connection. False if only an intention mentions it.
  Via: Upstream whose routing rules lead to this service, if it has a different name.
  Gateway: Terminating gateway that the upstream is reached through.
  Status: Overall status of the connection.
  Decision: Result of evaluating intentions. Absent if unknown or hidden by ACLs.
  Health: Health of the destination. Absent if unknown or hidden by ACLs.
  MeshGateway: Mesh gateway mode, if the connection passes through mesh gateways.
  HealthyGateways: Number of healthy mesh gateways along the route, by datacenter.
Decision:
  Action: Either `allow` or `deny`. Empty if HTTP rules decide per request.
  Source: Source of the deciding intention. Empty if the default policy decides.
  Destination: Destination of the deciding intention. Empty if the default policy decides.
  Rules: Number of HTTP rules in the intention.
EndpointHealth:
  Problem: The worst check among those instances.
EndpointHealth, HealthRow:
  Passing: Number of passing instances.
  Warning: Number of instances in the warning state.
  Critical: Number of critical instances.
ClosedProxy:
  Name: Service name of the proxy or gateway.
  Reason: Why it rejects all traffic.
  Instances: Number of affected instances.
ManualVirtualIps, ManualVirtualIpsResponse:
  Service: Name of the service.
  ManualVIPs: Virtual IPs to assign. They replace the service's current manual IPs.
  Found: Whether the service has a virtual IP.
  UnassignedFrom: Other services that previously had one of these IPs.
UpstreamName:
  ServiceName: The service.
  Peer: Cluster peer of the service, if it is imported.

# --- Cluster peering ---

TokenParams, TokenReply, EstablishParams:
  PeerName: Local name for the other cluster.
  PeeringToken: Secret token that one cluster generates and the other uses to establish the peering.
  ServerExternalAddresses: Addresses to put in the token instead of the servers' own, such as a load balancer's.
TokenParams, EstablishParams, Peering:
  Meta: Key-value metadata of the peering.
Peering:
  ID: UUID of the peering in this cluster.
  Name: Local name for the other cluster.
  State: State of the peering, such as `PENDING`, `ESTABLISHING`, `ACTIVE`, `FAILING` or `TERMINATED`.
  PeerCAPems: The peer's mesh root certificates, in PEM format.
  PeerID: ID of the peering in the other cluster. Set only in the dialing cluster.
  PeerServerName: TLS server name of the peer's servers. Set only in the dialing cluster.
  PeerServerAddresses: Addresses of the peer's servers. Set only in the dialing cluster.
  ManualServerAddresses: Addresses given as `ServerExternalAddresses` when the token was generated.
  StreamStatus: Shared services and recent activity.
  Remote: Location of the other cluster.
  LastContact: When the last message from the peer arrived. It can lag while the peering is active.
  Error: Why the connection is down, or why the peer's data is rejected.
StreamStatus:
  ImportedServices: Services imported from the peer.
  ExportedServices: Services exported to the peer.
  LastHeartbeat: When the last heartbeat was received.
  LastReceive: When the last message was received.
  LastSend: When the last message was sent.
Remote:
  Partition: Admin partition that the peer reports.
  Datacenter: Datacenter that the peer reports.

# --- Web UI ---

ServiceHealthList, NodeHealthList, RecentChangeList:
  Index: Raft index of the result. Pass it as `?index` to wait for changes.
  Complete: Whether the response lists all rows, rather than only the changed ones.
  Services: Health summary of each service.
  Nodes: Health summary of each node.
  Removed: Names of the rows that were removed since the requested index.
  FailedNodes: Failing node checks. This list is always complete.
  IsPartial: Whether ACLs may have hidden services or nodes.
  Omitted: Passing services that were left out because of `?limit`.
  Changes: Recent changes, newest first.
  UnavailablePrefixes: KV prefixes whose changes are missing from the list.
  Restore: Most recent snapshot restore. Earlier changes aren't listed.
OmittedRows:
  Services: Number of omitted services.
  Instances: Number of instances of those services.
HealthRow:
  Name: Name of the service or node.
  Kind: Kind of proxy or gateway. Empty for a regular service.
  Address: Address of the node. Set only for nodes.
  Status: Status of the node's own checks. Set only for nodes.
  Tags: Tags of the service's instances.
  Meta: Metadata, as `key=value` strings.
  Maintenance: Number of instances in maintenance mode.
  Standby: Number of critical instances whose exclusive name another instance holds. Healthy ones count as `Warning`.
  Holder: Instance that holds the service's exclusive name.
  Overrides: Number of the service's instances that have an override.
  Impact: Either `DOWN`, `DEGRADED` or empty. Set only for services.
  ImpactSince: When the impact began.
  OnFailedNodes: Number of instances that are critical because of a node check, by node name.
  ChangedAt: When any of the checks last changed status.
  Problem: A check that isn't passing, if there is one.
Problem:
  Node: Node that the check belongs to.
  Name: Name of the check.
  Status: One of `warning`, `critical` or `maintenance`.
  Output: First part of the check's output.
  Since: When the check entered this status.
  OfSidecar: Whether the check belongs to the instance's sidecar. If so, `ServiceID` is the sidecar's.
RecentChange:
  Index: Raft index of the change.
  Time: When the change happened.
  Kind: Whether a `key`, `node`, `service` or `check` changed.
  Action: One of `created`, `modified` or `deleted`.
  Key: Key that changed.
  Node: Name of the affected node.
  Name: Name of the check.
  Status: Status of the check after the change.
  PreviousStatus: Status of the check before the change.
  Output: Output of the check.
  Override: New override of the instance, as flags of `services set`, if the change has altered it.
  SidecarOf: For a change to a sidecar, the service that it belongs to.
  Burst: Similar changes that this entry summarizes.
Burst:
  Count: Number of keys, nodes or instances affected. For flapping checks, the number of status changes.
  Since: When the first of these changes happened.
  Prefix: Common prefix of the changed keys.
  Services: Number of services affected.
  IsFlapping: Whether the changes come from flapping checks.
  IsPartial: Whether there may have been more changes than the server retains.
  Changes: The most recent of these changes.
RecentRestore:
  Time: When the snapshot was restored.
  IsPartial: Whether only part of the snapshot was restored.
FrozenCheck:
  Node: External node that has the check.
  Services: Services whose health depends on the check.
  Agent: Agent that should run the check, if there is one.
  Reason: Why the check does not run.
DnsStatus:
  ExternalServices: Examined services that have external checks.
  DNSName: DNS name that was examined.
  Instances: Number of instances that the token can read.
  Returned: Number of those instances that DNS returns.
  Obstacles: Why the other instances aren't returned.
  Unhealthy: Number of returned instances that only the panic threshold keeps in DNS.
  IsPartial: Whether ACLs may have hidden something that the name refers to.
  Zones: Whether DNS prefers the agent's zone, and if not, why. Empty unless the service sets `prefer_zone`.
  NotExamined: Notes on what couldn't be examined.
  Answers: Addresses or target names, for a name that has no instances, such as a node's.
  Source: Service and datacenter that a prepared query selected.
  Service: Local service that the name refers to. Set only if this agent counts lookups.
  Datacenter: Datacenter of that service.
  Exclusive: Name of the service, if it asks for an exclusive name.
  Holder: Instance that holds the exclusive name.
  Claimants: Other healthy instances of the exclusive name.
  Overrides: Instances that have an override, each with its override.
  Splits: Splits of the service or prepared query.
SplitStatus:
  Name: Name of the prepared query, or its ID if it has no name.
  Service: Service whose lookups the query splits.
  Summary: Sentence with the current shares.
  Impact: Set to `down` if no part gets traffic, and to `degraded` if a part with a weight has no healthy instance.
Obstacle:
  Cause: Stage of the lookup at which the instance is dropped.
  Reason: Human-readable explanation.
  NextStep: Suggested fix.
KeyMatchList, KeyMatch:
  Matches: Keys that match the search.
  Truncated: Whether there were more matches than the limit.
  Key: Full path of the key.
  Size: Size of the value, in bytes.
  InName: Whether the key's name matches.
  Excerpt: Text around the first match in the value.
HeldLock:
  Key: Key that is locked.
  Session: ID of the session that holds the lock.
WriteAccess:
  CanWrite: Whether the token has any write permission.
  ConnectsByDefault: Whether services may connect when no intention matches.
  RulesHash: Hash that changes with the token's rules.
  Hidden: Resources, such as `node`, of which the token may not read all names.
ServerReports, ServerReport:
  Servers: Report from each server in the Raft configuration.
  Zone: Redundancy zone of the server.
  HasReplied: Whether the server responded. If not, only its ID, name and zone are set.
  Samples: Recent metrics, in ten-second samples.
  Certificates: Certificates that the server uses.
  Backup: Status of scheduled backups.
  Comparison: Most recent consistency check. Reported only by the leader.
  Replication: Replication status. Reported only by the leader of a secondary datacenter.
  Load: Load over the last ten seconds.
MetricsSample:
  Time: Unix time at the end of the sample.
  Term: Raft term at that time.
  HTTPRate: HTTP requests per second.
  RpcRate: RPC requests per second.
  DNSRate: DNS queries per second.
  MemoryBytes: Memory usage, in bytes.
  WriteTime: Write latency. Null if there were no writes.
  DNSTime: DNS query latency. Null if there were no queries.
  CommitTime: Raft commit latency. Null if there were no commits.
  DiskTime: Latency of Raft log writes to disk. Null if there were none.
  LoopDelay: Event loop lag.
  Followers: Number of log entries that each follower lags behind, by name. Reported only by the leader.
Timing:
  Mean: Mean duration, in milliseconds.
  Max: Maximum duration, in milliseconds.
CertificateState:
  File: File that contains the certificate.
  Subject: Subject of the certificate.
  DaysLeft: Days until the certificate expires.
  Action: What you need to do. Empty until the certificate is due for renewal.
BackupState:
  SavedAt: Unix time of the most recent backup, or 0 if there is none.
  SizeBytes: Size of that backup, in bytes.
  OverdueSeconds: Number of seconds that the next backup is overdue.
  Failures: Backups that have failed since the last successful one.
ServerLoad, BusyClient:
  Saturation: Fraction of time that work was queued.
  Clients: Busiest clients, in descending order.
  Address: IP address of the client. Empty for the server's own work.
  Endpoint: Endpoint that the client called.
  Share: Fraction of the server's time spent on this client and endpoint.
KeyList, KeyVersions, LeaseList:
  Enabled: Whether the etcd API is in use.
  Revision: Current etcd revision.
  Cursor: Cursor to pass to get the next page.
  Versions: Most recent versions of the key, newest first.
  Value: Value of the requested version.
KeyList:
  Total: Total number of etcd keys with the prefix.
  Rows: Keys and directories on this page.
KeyRow:
  Key: The etcd key, or a prefix up to a slash for a directory.
  Keys: For a directory, the number of keys in it.
  Size: Size of the value, in bytes.
  CreateRevision: Revision at which the key was created.
  ModRevision: Revision at which the key was last modified.
  Version: Number of times the key has been written since it was created.
  Lease: ID of the lease attached to the key, if any.
LeaseList:
  Total: Total number of etcd leases.
  Rows: Leases on this page.
LeaseRow:
  ID: ID of the lease.
  TTL: Granted lifetime, in seconds.
  Remaining: Remaining lifetime, in seconds.
  Keys: Number of keys attached to the lease.
