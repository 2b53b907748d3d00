clients="10.0.0.5 10.0.0.6" start_cluster
#: after ## Reload the configuration
retry 'discovery catalog nodes -node-meta=rack=r7 | grep app1'
#: after ## Stop or restart an agent
retry 'discovery catalog nodes | grep app1'
#: before ## Remove a failed node
ssh root@10.0.0.6 systemctl stop discovery
retry 'discovery members | grep "app2 .* failed"'
#: after ## Remove a failed node
retry 'discovery catalog nodes >nodes && ! grep app2 nodes'
ssh root@10.0.0.6 systemctl start discovery
retry 'discovery catalog nodes | grep app2'
#: after ## Decommission a node
retry 'discovery catalog nodes >nodes && ! grep app2 nodes'
#: instead $ ssh root@10.0.0.6 systemctl disable
ssh root@10.0.0.6 systemctl stop discovery
