package envoyconf

// The pieces of a bootstrap, each indented for its place.

const preamble = `# Written by countersign-agent envoy bootstrap. Run it with: envoy -c FILE
# Envoy gets its identity from the agent, which must know Envoy's process as a workload.
node: {id: countersign, cluster: countersign} # SDS needs both; they decide nothing
`

const adminSection = `admin: # whoever reaches it controls Envoy, so only Envoy's user can (384 is mode 0600)
  address: $ADDRESS
`

// sdsConfig waits for the agent without a limit, so that Envoy does not report itself ready without certificates.
const sdsConfig = `{initial_fetch_timeout: 0s, api_config_source: {api_type: GRPC, grpc_services: [{
                initial_metadata: [{key: workload.spiffe.io, value: "true"}],
                envoy_grpc: {cluster_name: agent,
                  retry_policy: {retry_back_off: {base_interval: 0.25s, max_interval: 2s}}}}]}}`

const inboundListener = `  - name: $NAME # mutual TLS in, plain to the program
    address: $ADDRESS
$KEEPALIVE    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": $TYPEStransport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          # A resumed session would not be verified against today's roots.
          disable_stateless_session_resumption: true
          disable_stateful_session_resumption: true
          common_tls_context:
            tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}
            alpn_protocols: [$ALPN]
            tls_certificate_sds_secret_configs:
            - name: $SVID
              sds_config: $SDS
            validation_context_sds_secret_config:
              name: ALL # the own and the federated trust domains; the intentions decide who gets in
              sds_config: $SDS
      transport_socket_connect_timeout: 10s
      filters:
`

const networkCheck = `      - name: envoy.filters.network.ext_authz # asks the agent once, at the client's first byte
        typed_config:
          "@type": $TYPESfilters.network.ext_authz.v3.ExtAuthz
          stat_prefix: $NAME
          failure_mode_allow: false
          include_peer_certificate: true # so that the agent can refuse a revoked SVID
          grpc_service:
            envoy_grpc: {cluster_name: agent}
            timeout: 5s
            initial_metadata: # rules are about the program's port
            - {key: workload.spiffe.io, value: "true"}
            - $PORT
`

const networkRBAC = `      - name: intentions # countersign-agent envoy rbac keeps this file
        config_discovery:
          config_source: {path_config_source: {path: $FILE}}
          type_urls: [$TYPESfilters.network.rbac.v3.RBAC]
`

const tcpFilter = `      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": $TYPESfilters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: $NAME
          cluster: $NAME
          idle_timeout: 0s
          # Otherwise a client that stays silent would hear the program without any decision.
          upstream_connect_mode: ON_DOWNSTREAM_DATA
          max_early_data_bytes: 65536
`

const httpFilters = `      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": $TYPESfilters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: $NAME
          request_headers_timeout: 10s
          # Envoy's defaults would refuse, cut or change requests that work without it.
          stream_idle_timeout: 0s
          max_request_headers_kb: 64
          common_http_protocol_options: {idle_timeout: 3600s, max_headers_count: 2000} # idle: without a request
          http2_protocol_options: $HTTP2
          http_protocol_options:
            accept_http_10: true
            default_host_for_http_10: localhost
            ignore_http_11_upgrade: [{safe_regex: {regex: $UPGRADES}}] # all but WebSocket
            header_key_format: $CASE
          proxy_100_continue: true
          generate_request_id: false
          server_header_transformation: PASS_THROUGH
          upgrade_configs: [{upgrade_type: websocket}]
          # Replaces the client's header. The agent looks for revoked SVIDs and authorities in the chain.
          forward_client_cert_details: SANITIZE_SET
          set_current_client_cert_details: {uri: true, chain: true}
          route_config:
            request_headers_to_remove: $REMOVED
            virtual_hosts:
            - name: program
              domains: ["*"]
              routes: [{match: {prefix: /}, route: {cluster: $NAME, timeout: 0s}}]
          http_filters:
$CHECK          - name: envoy.filters.http.router
            typed_config: {"@type": $TYPESfilters.http.router.v3.Router,
              suppress_envoy_headers: true}
`

const httpCheck = `          - name: envoy.filters.http.ext_authz # asks the agent about each request
            typed_config:
              "@type": $TYPESfilters.http.ext_authz.v3.ExtAuthz
              failure_mode_allow: false
              status_on_error: {code: ServiceUnavailable}
              encode_raw_headers: true # keeps repeated lines apart
              grpc_service:
                envoy_grpc: {cluster_name: agent}
                timeout: 5s
                initial_metadata: # rules are about the program's port
                - {key: workload.spiffe.io, value: "true"}
                - $PORT
`

const httpRBAC = `          - name: plain_header_names # a program may take x_tenant for x-tenant, which RBAC cannot
            typed_config:
              "@type": $TYPESfilters.http.header_mutation.v3.HeaderMutation
              mutations: {request_mutations: [{remove_on_match: {key_matcher: {safe_regex: {regex: $ODD}}}}]}
          - name: intentions # countersign-agent envoy rbac --http keeps this file
            config_discovery:
              config_source: {path_config_source: {path: $FILE}}
              type_urls: [$TYPESfilters.http.rbac.v3.RBAC]
`

const outboundListener = `  - name: $NAME # plain in, mutual TLS out; whoever reaches it acts under your name
    address: $ADDRESS
$KEEPALIVE    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": $TYPESfilters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: $NAME
          cluster: $NAME
          idle_timeout: 0s
`

const (
	agentComment = "  # Never route requests to the agent: its answers hold the private key.\n"

	// Streams have no idle limit, so keep-alive has to find the peers that have vanished.
	keepAlive = "tcp_keepalive: {keepalive_time: 10, keepalive_interval: 2, keepalive_probes: 5}"
	// The connection's window is that of 256 streams, so a few that nobody reads do not block the others.
	http2Options = `{max_concurrent_streams: 16384,
              initial_stream_window_size: 1048576, initial_connection_window_size: 268435456}`
	preserveCase = `{stateful_formatter: {name: preserve_case, typed_config: {forward_reason_phrase: true,
              "@type": ` + types + `http.header_formatters.preserve_case.v3.PreserveCaseFormatterConfig}}}`
	// otherUpgrades matches the protocols that differ from "websocket" in length or initial. RE2 has no negation.
	otherUpgrades = `\C{1,8}|\C{10,}|[^wW]\C*`
)

const clusterHead = `  - name: $NAME
    type: $KIND
    connect_timeout: 5s
    circuit_breakers: # each is 1024 by default
      thresholds: [{max_connections: $CONNECTIONS, max_pending_requests: 1000000, max_requests: 1000000}]
    load_assignment:
      cluster_name: $NAME
      endpoints: [{lb_endpoints: [{endpoint: {address: $ADDRESS}}]}]
`

const protocolOptions = `    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": $TYPESupstreams.http.v3.HttpProtocolOptions
`

const agentCluster = protocolOptions +
	`        explicit_http_config: {http2_protocol_options: {max_concurrent_streams: 64}}
`

const httpCluster = `    connection_pool_per_downstream_connection: true # no caller gets another's connection
` + protocolOptions + `        common_http_protocol_options:
          idle_timeout: 1s # Envoy ignores Keep-Alive, so it must close an idle connection before the program does
          max_headers_count: 2000
          max_response_headers_kb: 1024
`

const (
	fixedVersion   = "        explicit_http_config:\n"
	clientsVersion = "        use_downstream_protocol_config:\n"
	http1Cluster   = "          http_protocol_options:\n            header_key_format: $CASE\n"
	http2Cluster   = "          http2_protocol_options: $HTTP2\n"
)

const clientTLS = `    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": $TYPEStransport_sockets.tls.v3.UpstreamTlsContext
        max_session_keys: 0 # a resumed session would not be verified against today's roots
        common_tls_context:
          tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}
          tls_certificate_sds_secret_configs:
          - name: $SVID
            sds_config: $SDS
          combined_validation_context:
            default_validation_context: # the target must prove this name
              match_typed_subject_alt_names: [{san_type: URI, matcher: {exact: $PEER}}]
            validation_context_sds_secret_config:
              name: $ROOTS
              sds_config: $SDS
`

const bindConfig = `    upstream_bind_config:
      source_address: {address: $SOURCE, port_value: 0}
      socket_options: [{description: IP_BIND_ADDRESS_NO_PORT, level: 0, name: 24, int_value: 1, state: STATE_PREBIND}]
`
