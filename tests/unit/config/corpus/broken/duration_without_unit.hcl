data_dir = "/var/lib/discovery"
bind_addr = "127.0.20.1"
dns_config {
  service_ttl {
    web = "5"
  }
}
