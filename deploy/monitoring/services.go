package main

import (
	"fmt"

	"github.com/grafana/grafana-foundation-sdk/go/nodegraph"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
)

const byService = "countersign_proxy_service_"

// calls counts events of the dashboard's time range by caller and service. Only the inbound proxy decides, and to add
// the outbound one would count a call twice. A pair's series begins with its first event, which increase would miss,
// so a series that began in the range counts whole.
func calls(counter string) string {
	return fmt.Sprintf("sum by (from, to) (max_over_time(%[1]s[$__range]) unless %[1]s offset $__range "+
		"or increase(%[1]s[$__range]))", byService+counter+`{direction="inbound"}`)
}

func denials() string {
	return calls("denied_connections_total") + " + " + calls("denied_requests_total")
}

// edges has the columns that Grafana's node graph wants; it derives the nodes from them. A pair has one edge, which
// is red if anything was denied. A connection that stays open counts too, or a database's pool would have no edge.
func edges() string {
	open := `sum by (from, to) (` + byService + `open_connections{direction="inbound"})`
	expr := fmt.Sprintf(`label_replace(%s > 0, "color", "red", "", "") or on (from, to) `+
		`label_replace(%s > 0 or %s > 0, "color", "green", "", "")`, denials(), calls("connections_total"), open)
	for _, step := range []string{
		`label_replace(%s, "from", "(no name)", "from", "")`,
		`label_join(%s, "id", " > ", "from", "to")`,
		`label_replace(%s, "source", "$1", "from", "(?:spiffe://)?(.*)")`,
		`label_replace(%s, "target", "$1", "to", "(?:spiffe://)?(.*)")`,
	} {
		expr = fmt.Sprintf(step, expr)
	}
	return "ceil(" + expr + ")"
}

func services() board {
	const named = " Scraped from the proxies' --metrics port."
	return board{"services", "Service graph", "Who calls whom, and what is denied.", [][]panel{{
		failingProcesses(proxyJobs, "Proxies not ready", "Proxies that lack an SVID or intentions, or are draining.",
			"countersign_proxy_ready"),
		failingProcesses(proxyJobs, "Proxies without agent",
			"They use their last SVID and intentions until the SVID expires.",
			"countersign_proxy_agent_connected"),
		number("Open connections", "At inbound proxies.", count,
			`sum(countersign_proxy_open_connections{direction="inbound"})`, neutral()),
		number("Intentions", "countersign intention list", count, "max(countersign_intentions)", neutral()),
	}, {
		nodegraph.NewPanelBuilder().Title("Who calls whom").Height(16).
			Description("A red edge counts denials in the time range, and a green one connections." + named).
			WithTarget(query(edges()).RefId("edges").Instant().Format(prometheus.PromQueryFormatTable)).
			WithTransformation(copyValueTo("mainstat")),
	}, {
		list("Denied", "countersign intention explain --from FROM --to TO says why."+named,
			"denials", count, "sort_desc(ceil("+denials()+" > 0))"),
		list("Admitted", "New connections in the time range."+named,
			"connections", count, "sort_desc(ceil("+calls("connections_total")+" > 0))"),
	}, {
		graph("Decisions", "At all inbound proxies. countersign intention traffic has the names.", perSecond,
			inbound("admitted", "connections_total"), inbound("denied connections", "denied_connections_total"),
			inbound("denied requests", "denied_requests_total"), inbound("cut by a change", "cut_connections_total"),
			inbound("a shadow intention would deny", "shadow_denied_total")),
		graph("Plaintext",
			"Clients that did not use TLS, and connections that the mesh passed on in plaintext.", perSecond,
			inbound("no TLS", "plaintext_connections_total"),
			series{"passed {{direction}}", rate("countersign_proxy_plain_connections_total", "direction")}),
		graph("Failures", "Connections that failed for a reason other than an intention.", perSecond,
			series{"handshake", rate("countersign_proxy_handshake_failures_total", "")},
			series{"target", rate("countersign_proxy_target_failures_total", "")},
			series{"directory", rate("countersign_proxy_lookup_failures_total", "")},
			series{"limit", rate("countersign_proxy_limited_connections_total", "")}),
	}, {
		graph("Requests", "By the class of their status, where HTTP is parsed.", perSecond,
			rateBy("countersign_proxy_requests_total", "class")),
		graph("Response time", "Time until the application's response headers."+named, seconds,
			quantiles(byService+"request_duration_seconds", "", "to")...),
		graph("Payload", "At inbound proxies.", byteRate,
			inbound("received", "received_bytes_total"), inbound("sent", "sent_bytes_total")),
	}}}
}

func inbound(legend, counter string) series {
	return series{legend, rate("countersign_proxy_"+counter+`{direction="inbound"}`, "")}
}
