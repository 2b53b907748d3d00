# Input of test_nomad.py: a terminating gateway for the service `ext`, and an ingress gateway as its client.
# Envoy runs without Docker.

variable "python" { type = string }

locals {
  # The bootstrap file names the agent's socket relative to the root of a container, which contains the folder `alloc`.
  envoy = "cd $NOMAD_ALLOC_DIR/.. && exec envoy -c $NOMAD_SECRETS_DIR/envoy_bootstrap.json --concurrency 1 --disable-hot-restart"
}

job "egress" {
  group "egress" {
    network { mode = "bridge" }

    service {
      name = "egress"
      connect {
        gateway {
          terminating {
            service { name = "ext" }
          }
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            command = "/bin/sh"
            args    = ["-c", local.envoy]
          }
        }
      }
    }
  }

  group "gateway" {
    network {
      mode = "host"
      port "public" { static = 8443 }
      port "admin" {}
    }

    service {
      name = "gateway"
      port = "admin"
      connect {
        gateway {
          ingress {
            tls { enabled = true }
            listener {
              port     = 8443
              protocol = "tcp"
              service { name = "ext" }
            }
          }
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            command = "/bin/sh"
            args    = ["-c", local.envoy]
          }
        }
      }
    }
  }
}
