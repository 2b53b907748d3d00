# Grafana's data source for history-dashboard.json. Put this file into Grafana's directory provisioning/datasources.
apiVersion: 1
datasources:
  - name: discovery
    type: grafana-postgresql-datasource
    # An agent with `ports { sql = 8432 }`, under a name or address that its certificate has.
    url: 10.0.0.1:8432
    user: grafana
    jsonData:
      database: discovery
      postgresVersion: 1500
      maxOpenConns: 5
      sslmode: verify-full
      tlsConfigurationMethod: file-path
      sslRootCertFile: /etc/grafana/consul-agent-ca.pem
      # A client certificate, which an agent with `verify_incoming` requires. `discovery init` enables that setting.
      sslCertFile: /etc/grafana/agent.pem
      sslKeyFile: /etc/grafana/agent-key.pem
    secureJsonData:
      # Every viewer of Grafana can send any statement. Use a token that can only read.
      password: $DISCOVERY_GRAFANA_TOKEN
