# Input of test_nomad.py: a service with a sidecar, and two of its clients: an ingress gateway, and a service with an upstream.
# Envoy runs without Docker.

variable "python" { type = string }

locals {
  # The bootstrap file names the agent's socket relative to the root of a container, which contains the folder `alloc`.
  envoy = "cd $NOMAD_ALLOC_DIR/.. && exec envoy -c $NOMAD_SECRETS_DIR/envoy_bootstrap.json --concurrency 1 --disable-hot-restart"
}

job "mesh" {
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
            tls {
              enabled         = true
              tls_min_version = "TLSv1_2"
            }
            listener {
              port     = 8443
              protocol = "tcp"
              service { name = "api" }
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

  group "api" {
    network { mode = "bridge" }

    service {
      name = "api"
      port = "8080"
      connect {
        sidecar_service {}
        sidecar_task {
          driver = "raw_exec"
          config {
            command = "/bin/sh"
            args    = ["-c", local.envoy]
          }
        }
      }
    }

    task "api" {
      driver = "raw_exec"
      config {
        command = var.python
        args    = ["-m", "http.server", "--bind", "127.0.0.1", "--directory", "local", "8080"]
      }
      template {
        destination = "local/page"
        data        = "from the mesh"
      }
    }
  }

  group "caller" {
    network { mode = "bridge" }

    service {
      name = "caller"
      port = "8080"
      connect {
        sidecar_service {
          proxy {
            upstreams {
              destination_name = "api"
              local_bind_port  = 9090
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

    task "caller" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "until curl -fs -m 30 -o ../alloc/copy http://127.0.0.1:9090/page; do sleep 1; done; sleep 3600"]
      }
    }
  }
}
