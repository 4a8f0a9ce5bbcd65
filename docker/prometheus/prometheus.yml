global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: raftcache
    # Nodes without a password take no notice of it.
    basic_auth:
      username: default
      password_file: /tmp/password
    static_configs:
      - targets: ["n1:8000", "n2:8000", "n3:8000", "n4:8000", "n5:8000"]
    # The containers of the service "more". While there are none, name servers say that a name with
    # a dot does not exist; for one without they may fail, and the last answer would stay.
    dns_sd_configs:
      - { names: [more.clients], type: A, port: 8000, refresh_interval: 5s }
    relabel_configs:
      # An instance is called as its node is: n1. Those of "more" are called by their addresses.
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: instance
        replacement: "$1"
