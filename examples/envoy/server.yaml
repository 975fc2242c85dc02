node: {id: web, cluster: web} # SDS needs both; they decide nothing
static_resources:
  listeners:
  - address: {socket_address: {address: 0.0.0.0, port_value: 8443}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: in
          cluster: app
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          disable_stateless_session_resumption: true # a resumed session would outlast the client's SVID
          disable_stateful_session_resumption: true
          common_tls_context:
            tls_certificate_sds_secret_configs:
            - name: default
              sds_config: &agent
                api_config_source:
                  api_type: GRPC
                  set_node_on_first_message_only: true
                  grpc_services:
                  - initial_metadata: [{key: workload.spiffe.io, value: "true"}]
                    envoy_grpc:
                      cluster_name: agent
                      retry_policy: {retry_back_off: {base_interval: 0.25s, max_interval: 2s}}
            combined_validation_context:
              validation_context_sds_secret_config: {name: ALL, sds_config: *agent}
              default_validation_context:
                match_typed_subject_alt_names: # without these, every identity of a trusted domain gets in
                - {san_type: URI, matcher: {exact: "spiffe://example.org/ns/shop/sa/client"}}
                - {san_type: URI, matcher: {exact: "spiffe://partner.example/ns/shop/sa/client"}}
  clusters:
  - name: app
    load_assignment:
      cluster_name: app
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8080}}}}]}]
  - name: agent # never route requests here: the answers hold the private key
    load_assignment:
      cluster_name: agent
      endpoints: [{lb_endpoints: [{endpoint: {address: {pipe: {path: /run/countersign/agent.sock}}}}]}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {max_concurrent_streams: 64}}
