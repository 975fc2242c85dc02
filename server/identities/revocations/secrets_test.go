package revocations

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
)

func TestExposureOfAPersonReachesBack(t *testing.T) {
	const people, gap = "spiffe://example.org/countersign/person/", "older records have been removed"
	read := time.Date(2026, 5, 1, 0, 0, 0, 0, time.UTC)
	line := `{"v":1,"seq":9,"prev":"` + strings.Repeat("0", 64) + `","time":"2026-05-01T00:00:00.000000Z",` +
		`"member":"m1","action":"secret.read","outcome":"ok",` +
		`"who":{"kind":"admin","id":"` + people + `company/ann/01"},"on":["old"],"revision":4}`
	r := &revocation.Record{ID: people + "ann", Revision: 5, CreatedAt: read.AddDate(0, 1, 0)}
	search := func(q *adminv1.AuditQuery, out grpc.ServerStreamingServer[adminv1.ClusterRecords]) error {
		if q.Since.AsTime().After(read) {
			return nil
		}
		return out.Send(&adminv1.ClusterRecords{Lines: []string{line}, Warnings: []string{gap}})
	}
	got := New(Config{Logs: &logsearch.Logs{Query: search}}).exposure(t.Context(), r, &history{})
	if !slices.Equal(got.secrets, []string{"old"}) || !slices.Equal(got.gaps, []string{gap}) {
		t.Errorf("the exposure is %+v, want last month's secret and the gap", got)
	}
}
