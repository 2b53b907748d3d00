# Three servers and a client agent on one machine, with TLS, access control and encrypted gossip. See docs/start/install.md.
# Their directories are those of:  discovery init server-1 server-2 server-3
name: discovery

x-agent: &agent
  image: discovery
  # A public registry may have another image with this name.
  pull_policy: never
  command: [agent]
  restart: unless-stopped
  stop_grace_period: 1m
  # The image declares this directory as a volume. Without a mount, each new container would leave an unused one behind.
  tmpfs: [/consul/data]
  environment:
    CONSUL_CONFIG_DIR: /etc/discovery
    CONSUL_DATA_DIR: /var/lib/discovery
    # Only their owner can read the files of "discovery init".
    CONSUL_UID: ${DISCOVERY_UID:?set it to the output of "id -u"}
    CONSUL_GID: ${DISCOVERY_GID:?set it to the output of "id -g"}

services:
  server-1:
    <<: *agent
    hostname: server-1
    volumes: [./server-1:/etc/discovery:ro, server-1:/var/lib/discovery]
  server-2:
    <<: *agent
    hostname: server-2
    volumes: [./server-2:/etc/discovery:ro, server-2:/var/lib/discovery]
  server-3:
    <<: *agent
    hostname: server-3
    volumes: [./server-3:/etc/discovery:ro, server-3:/var/lib/discovery]
  client:
    <<: *agent
    hostname: client
    command: [agent, -client=0.0.0.0, -ui]
    volumes: [./client:/etc/discovery:ro, client:/var/lib/discovery]
    ports: ["127.0.0.1:8500:8500", "127.0.0.1:8600:8600/tcp", "127.0.0.1:8600:8600/udp"]

volumes:
  server-1:
  server-2:
  server-3:
  client:
