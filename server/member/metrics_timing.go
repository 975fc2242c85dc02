package member

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/internal/telemetry/metrics/timed"
	"countersign.io/countersign/server/calls/rpc"
)

func timingMetrics() []metrics.Def {
	// One ladder for all, so that their quantiles can be compared. It starts where a signature ends, and ends beyond
	// every deadline.
	buckets := []float64{.00025, .0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10}
	outcome := label("outcome", "ok", "refused", "failed") // in the order of rpc.Result
	return []metrics.Def{
		{Name: "countersign_issuance_duration_seconds", Buckets: buckets,
			Help: "Time to answer a request for a workload's SVIDs (x509, jwt), for the renewal of an agent's SVID, " +
				"or for a downstream cluster's authority. Each request of a batch counts, with the batch's time.",
			Labels: append(label("kind", "x509", "jwt", "agent", "downstream"), outcome...)},
		{Name: "countersign_attestation_duration_seconds", Buckets: buckets, Labels: outcome,
			Help: "Time from a node's first contact to its SVID or refusal, with its answer to a challenge."},
		{Name: "countersign_token_verification_duration_seconds", Buckets: buckets, Labels: outcome,
			Help: "Time to verify a pod's token, with any request to its API server."},
		{Name: "countersign_secret_read_duration_seconds", Buckets: buckets, Labels: outcome,
			Help: "Time to decide, record and open a workload's read of a stored secret, on any port."},
		{Name: "countersign_database_login_duration_seconds", Buckets: buckets, Labels: outcome,
			Help: "Time to make a database login for a workload, or to refuse it."},
		{Name: "countersign_transit_duration_seconds", Buckets: buckets, Labels: outcome,
			Help: "Time to decide, record and perform a workload's transit operation."},
		{Name: "countersign_audit_sync_duration_seconds", Buckets: buckets,
			Help: "Time to write a group of audit records to the file and sync it."},
		{Name: "countersign_raft_commit_duration_seconds", Buckets: buckets, Labels: label("outcome", "ok", "failed"),
			Help: "Time from proposing a change on this member until it is committed and applied here."},
		{Name: "countersign_raft_apply_duration_seconds", Buckets: buckets,
			Help: "Time to apply a batch of committed changes to this member's state."},
	}
}

// timings holds the histograms. The parts of the member get its methods.
type timings struct {
	all                     []prometheus.Collector
	works                   [rpc.Works][]*timed.Histogram // each by rpc.Result
	syncs, commits, applies []*timed.Histogram
}

func newTimings() *timings {
	t, series := &timings{}, map[string][]*timed.Histogram{}
	for _, d := range timingMetrics() {
		f := timed.New(d)
		t.all, series[d.Name] = append(t.all, f), f.Series
	}
	of := func(name string) []*timed.Histogram { return series["countersign_"+name+"_duration_seconds"] }
	issuance := of("issuance")
	t.works = [rpc.Works][]*timed.Histogram{
		rpc.WorkX509: issuance[0:3], rpc.WorkJWT: issuance[3:6], rpc.WorkAgentSVID: issuance[6:9],
		rpc.WorkDownstream: issuance[9:12], rpc.WorkAttestation: of("attestation"),
		rpc.WorkToken: of("token_verification"), rpc.WorkSecretRead: of("secret_read"),
		rpc.WorkDatabaseLogin: of("database_login"), rpc.WorkTransit: of("transit"),
	}
	t.syncs, t.commits, t.applies = of("audit_sync"), of("raft_commit"), of("raft_apply")
	return t
}

// work is the rpc.Timer.
func (t *timings) work(w rpc.Work, r rpc.Result, took time.Duration, request string) {
	t.works[w][r].Observe(took, request)
}

func (t *timings) synced(took time.Duration)  { t.syncs[0].Observe(took, "") }
func (t *timings) applied(took time.Duration) { t.applies[0].Observe(took, "") }

func (t *timings) proposed(took time.Duration, err error) {
	if err != nil {
		t.commits[1].Observe(took, "")
		return
	}
	t.commits[0].Observe(took, "")
}
