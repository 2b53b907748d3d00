# Input of test_nomad.py: a service with three kinds of checks, which serves the result of a template.

variable "python" { type = string }

job "web" {
  group "web" {
    network {
      port "http" {}
    }

    service {
      name = "web"
      port = "http"
      task = "web"
      tags = ["blue"]
      meta { team = "shop" }
      check {
        type     = "http"
        path     = "/page"
        interval = "2s"
        timeout  = "30s"
        header { Accept = ["text/plain"] }
      }
      check {
        type     = "tcp"
        interval = "2s"
        timeout  = "30s"
      }
      check {
        type     = "script"
        command  = "/bin/true"
        interval = "2s"
        timeout  = "30s"
      }
    }

    task "web" {
      driver = "raw_exec"
      config {
        command = var.python
        args    = ["-m", "http.server", "--directory", "local", "${NOMAD_PORT_http}"]
      }
      template {
        destination = "local/page"
        change_mode = "noop"
        data        = "{{ key \"greeting\" }}{{ range service \"blue.web\" }} from {{ .Address }}:{{ .Port }}{{ end }}"
      }
    }
  }
}
