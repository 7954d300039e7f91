# Run with: promtool test rules kafka-names.test.yml
rule_files: [kafka-names.yml]
tests:
  - name: Each cluster has one controller, which reports the offline partitions
    interval: 1m
    input_series:
      - {series: 'corelog_node_info{job="three",instance="a",pod="p",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="three",instance="a",pod="p"}', values: '1x9'}
      - {series: 'corelog_offline_partitions{job="three",instance="a",pod="p"}', values: '2x9'}
      - {series: 'corelog_node_info{job="three",instance="b",mode="cluster"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="three",instance="b"}', values: '0x9'}
      - {series: 'corelog_offline_partitions{job="three",instance="b"}', values: '2x9'}
      - {series: 'corelog_node_info{job="one",instance="c",mode="single"}', values: '1x9'}
      - {series: 'corelog_active_controller{job="one",instance="c"}', values: '0x9'}
      - {series: 'corelog_offline_partitions{job="one",instance="c"}', values: '0x9'}
    promql_expr_test:
      - expr: kafka_controller_kafkacontroller_activecontrollercount + 0
        eval_time: 6m
        exp_samples:
          - {labels: '{job="three",instance="a",pod="p"}', value: 1}
          - {labels: '{job="three",instance="b"}', value: 0}
          - {labels: '{job="one",instance="c"}', value: 1}
      - expr: kafka_controller_kafkacontroller_offlinepartitionscount + 0
        eval_time: 6m
        exp_samples:
          - {labels: '{job="three",instance="a",pod="p"}', value: 2}
          - {labels: '{job="one",instance="c"}', value: 0}

  - name: The idle share is the mean over the shards
    interval: 1m
    input_series:
      - {series: 'corelog_core_role{pod="p",core="0",cpu="0",role="shard"}', values: '1x9'}
      - {series: 'corelog_core_busy_seconds_total{pod="p",core="0",cpu="0"}', values: '0+60x9'}
      - {series: 'corelog_core_role{pod="p",core="1",cpu="1",role="shard"}', values: '1x9'}
      - {series: 'corelog_core_busy_seconds_total{pod="p",core="1",cpu="1"}', values: '0+30x9'}
      - {series: 'corelog_core_role{pod="p",core="2",cpu="2",role="metadata"}', values: '1x9'}
      - {series: 'corelog_core_busy_seconds_total{pod="p",core="2",cpu="2"}', values: '0+0x9'}
    promql_expr_test:
      - expr: kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent + 0
        eval_time: 6m
        exp_samples:
          - {labels: '{pod="p"}', value: 0.25}
      - expr: kafka_network_socketserver_networkprocessoravgidle_percent + 0
        eval_time: 6m
        exp_samples:
          - {labels: '{pod="p"}', value: 0.25}
