start_cluster
discovery kv put config/database db1.example.com
discovery services register -name=web -port=8080
