data_dir = "/var/lib/discovery"
bind_addr = "127.0.20.1"
rpc {
  enable_streaming = true
}

acl {
  enabled = false
  default_policy = "deny"
}

ports {
  grpc = 8502
}

reporting {
  enabled = true
}

license_path = "/l"
watches {
  type = "key"
  key = "a"
  args = ["/bin/true"]
}
service {
  name = "web"
  namespace = "team"
}
