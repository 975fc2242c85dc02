package intentions

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

func TestWritesCanBeRepeated(t *testing.T) {
	for _, applied := range []bool{false, true} {
		w := newWorld(t)
		twice := func(write func() (*adminv1.PutIntentionResponse, error)) uint64 {
			w.state.Log.Inject(func() (lost, late error) {
				if applied {
					return nil, errors.New("the answer is lost")
				}
				return errors.New("no leader"), nil
			})
			if _, err := write(); !errors.Is(err, identity.ErrUnavailable) {
				t.Fatal(err)
			}
			w.state.Log.Inject(nil)
			res, err := write()
			w.state.Must(err)
			return res.Intention.Revision
		}
		req := rule("a allow web db")
		req.Intention.ManagedBy = "tool"
		created := twice(func() (*adminv1.PutIntentionResponse, error) { return w.CreateIntention(local(t), req) })
		req = rule("a deny web db")
		req.Intention.Revision = created
		twice(func() (*adminv1.PutIntentionResponse, error) { return w.UpdateIntention(local(t), req) })

		req.Intention.Action = "allow" // by somebody who has not seen the deny
		if _, err := w.UpdateIntention(local(t), req); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("an update of an old revision: %v", err)
		}
		if all, _ := w.state.Intentions("", 0); len(all) != 1 || all[0].Action != identity.Deny ||
			all[0].ManagedBy != "tool" {
			t.Errorf("stored: %+v", all)
		}
	}
}

func TestWarnings(t *testing.T) {
	for _, row := range [][3]string{
		{"a deny * *", "b allow web db 1 /x", "allows nothing"},
		{"a deny web db /x/*", "b allow web db /x/y", "allows nothing"},
		{"a deny web db /x/*", "b allow web db", "some calls"},
		{"a deny web db 1", "b allow web db 1 2", "some calls"},
		{"a deny web db /x/*", "b allow web db /y", ""},
		{"a deny web db 1", "b allow web db 2", ""},
		{"a deny web db shadow", "b allow web db", ""},
		{"a allow web db", "b deny web db", "denies every call that is allowed by a"},
		{"a allow * db", "b deny web db", ""},
		{"a allow * db", "b allow web db /x", "does not restrict"},
		{"a allow web db 1", "b allow web db 2 /x", ""},
		{"a allow web db", "b deny web db /x", "not HTTP"},
		{"a allow web db", "b deny web db 1 /x", ""},
	} {
		w := newWorld(t)
		w.create(rule(row[0]))
		if got := strings.Join(w.create(rule(row[1])).Warnings, "; "); !strings.Contains(got, row[2]) ||
			row[2] == "" && got != "" {
			t.Errorf("%q: %s", row, got)
		}
	}
	foreign := rule("a allow web db")
	foreign.Intention.From = "spiffe://partner.org"
	if got := newWorld(t).create(foreign).Warnings; !strings.Contains(fmt.Sprint(got),
		"no federation with partner.org") {
		t.Errorf("a foreign source: %s", got)
	}
}

func TestLargeRulesFitTheirMessages(t *testing.T) {
	w := newWorld(t)
	const n = 150
	for i := range n {
		w.create(rule(fmt.Sprintf("r%d allow web shop/db /%d%s", i, i, strings.Repeat("x", 8000))))
	}
	w.create(rule("other allow web api"))
	ids := map[string]bool{}
	for req := (&adminv1.ListIntentionsRequest{To: home + "shop/*"}); len(ids) == 0 || req.PageToken != ""; {
		res, err := w.ListIntentions(t.Context(), req)
		if err != nil || len(res.Intentions) == 0 || proto.Size(res) > messageBytes+16<<10 {
			t.Fatalf("a page of %d bytes, %v", proto.Size(res), err)
		}
		for _, r := range res.Intentions {
			ids[r.Id] = true
		}
		req.PageToken = res.NextPageToken
	}
	res, err := w.ExplainIntention(t.Context(),
		&adminv1.ExplainIntentionRequest{From: home + "web", To: home + "shop/db"})
	if len(ids) != n || res.GetOmitted() != n-maxExplained {
		t.Errorf("listed %d; explain omits %d, %v", len(ids), res.GetOmitted(), err)
	}
	if _, err := w.ListIntentions(t.Context(), &adminv1.ListIntentionsRequest{PageSize: -1}); err == nil {
		t.Error("a negative page size is accepted")
	}
}

// A question without a port is not answered with "allowed" while some port is denied.
func TestExplainWithoutAPort(t *testing.T) {
	w, deny := newWorld(t), rule("b deny web db 2")
	deny.Intention.ExpiresAt = api.TimeToWire(w.now.Add(time.Hour))
	w.create(rule("a allow web db"))
	w.create(deny)
	req := &adminv1.ExplainIntentionRequest{From: home + "web", To: home + "db"}
	for _, want := range []string{perPort, "allowed"} {
		if res, err := w.ExplainIntention(t.Context(), req); res.GetDecision().GetVerdict() != want {
			t.Errorf("got %v, %v, want %s", res, err, want)
		}
		w.now = w.now.Add(time.Hour)
	}
	req.Port = 1<<16 + 1
	if _, err := w.ExplainIntention(t.Context(), req); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("port %d: %v", req.Port, err)
	}
}

func TestExplainAServiceOutsideTheMesh(t *testing.T) {
	const db = "countersign/outside/legacy/db"
	w := newWorld(t)
	for _, step := range [][3]string{
		{"a allow web *", "denied", "too-wide"},
		{"b allow web " + db + " /orders", "denied", "other-request"},
		{"c allow web countersign/outside/*", "allowed", "decides"},
		{"d deny web *", "denied", "decides"},
	} {
		if warnings := w.create(rule(step[0])).GetWarnings(); step[0][0] == 'b' && len(warnings) > 0 {
			t.Errorf("the wide allow opens nothing there, but: %v", warnings)
		}
		res, err := w.ExplainIntention(t.Context(),
			&adminv1.ExplainIntentionRequest{From: home + "web", To: home + db, Port: 5432})
		if res.GetDecision().GetVerdict() != step[1] || res.Rules[0].Part != step[2] {
			t.Errorf("%v: got %v, %v", step, res, err)
		}
	}
}

type nearlyFull struct{ State }

func (nearlyFull) IntentionUsage() (int, float64) { return 140_000, 0.93 }

func TestExamineRoom(t *testing.T) {
	w := newWorld(t)
	for want, state := range []State{w.state, nearlyFull{}} {
		var x checks.Report
		w.cfg.State = state
		if w.Examine(t.Context(), &x); len(x.Findings) != want {
			t.Errorf("findings: %v", x.Findings)
		}
	}
}
