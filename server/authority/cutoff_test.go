package authority

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/authority/rollout"
)

func TestDryRunNamesTheSVIDsThatOutlastTheDeadline(t *testing.T) {
	r := newRotor(t)
	for _, c := range []struct {
		deadline time.Duration
		taint    bool
		want     string
	}{
		{0, true, ""},
		{time.Second, false, "(workloads (programs (minted job printer"},
		{time.Second, true, "(programs (minted job printer"},
		{5 * time.Hour, false, "(minted printer"},
		{7 * time.Hour, false, ""},
	} {
		lives := map[string]time.Duration{"printer": 6 * time.Hour, "job": time.Minute}
		r.State.Must(r.ledger.RecordIssued(r.Active(x509Kind).ID, r.Now.Add(6*time.Hour), r.Now))
		r.srv.cfg.SearchLogs = func(_ context.Context, take func(*audit.Record), _ ...*adminv1.AuditQuery) []string {
			for id, life := range lives {
				take(&audit.Record{Event: audit.Event{Subjects: []string{id}, NotAfter: r.Now.Add(life)}})
			}
			return nil
		}

		res, err := r.srv.Rotate(t.Context(), &adminv1.RotateRequest{
			Kind: "x509", Taint: c.taint, UseDeadline: durationpb.New(c.deadline), DryRun: true,
		})
		r.State.Must(err)
		var named []string
		for _, h := range res.Holders {
			if slices.Contains([]rollout.Kind{rollout.CutOff, rollout.Minted}, rollout.Kind(h.Kind)) {
				named = append(named, strings.Fields(h.Name)[0])
			}
			if h.Todo != "" {
				t.Errorf("%s has something to do, which would stop --strict: %s", h.Name, h.Todo)
			}
		}
		if got := strings.Join(named, " "); got != c.want {
			t.Errorf("deadline %v, taint %t: the dry run names %q, want %q", c.deadline, c.taint, got, c.want)
		}
	}
}

func TestRepeatedEmergencyPostponesNothing(t *testing.T) {
	r := newRotor(t)
	ctx, trust := r.operator()
	req := &adminv1.RotateRequest{
		Kind: "x509", Compromised: r.Active(x509Kind).ID, UseDeadline: durationpb.New(time.Minute),
	}
	_, err := trust.Rotate(ctx, req)
	r.State.Must(err)
	r.led(x509Kind)
	first := r.rotation(x509Kind)

	r.Now, req.UseDeadline = r.Now.Add(time.Second), nil
	_, err = trust.Rotate(ctx, req)
	r.State.Must(err)
	got := r.rotation(x509Kind)
	if !got.PhaseAt.Equal(first.PhaseAt) || got.UseDeadline != time.Minute || got.Why != first.Why {
		t.Errorf("the repeated command leaves %+v, want %+v", got, first)
	}
}
