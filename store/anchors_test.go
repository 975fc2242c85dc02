package store

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"reflect"
	"testing"
	"time"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
)

func TestEndedAuditLogSample(t *testing.T) {
	sample := bytes.TrimSpace(must[[]byte](t)(os.ReadFile("testdata/audit-log-level10.json")))
	var l anchor.Log
	if err := json.Unmarshal(sample, &l); err != nil || l.Check() != nil {
		t.Fatalf("reading the sample gives the errors %v and %v, want none", err, l.Check())
	}
	if again := must[[]byte](t)(json.Marshal(l)); !bytes.Equal(again, sample) {
		t.Errorf("the log is stored again as %s, want %s", again, sample)
	}
	if got := auditLogTable.needs(&l); got != level10 {
		t.Errorf("the sample needs level %d, want %d", got, level10)
	}
}

func TestAuditLogEndsWithItsMember(t *testing.T) {
	s, w, _ := newStoreAt(t, level10)
	ctx, later := t.Context(), now.Add(time.Hour)
	first := identity.Member{ID: "m", Address: "m:1", Key: lastingKey(t)}
	second := identity.Member{ID: "m", Address: "m:1", Key: lastingKey(t)}
	wantEnds := func(step string, err error, want ...time.Time) {
		t.Helper()
		logs := must[[]anchor.Log](t)(s.AuditLogs())
		if err != nil || len(logs) != len(want) {
			t.Fatalf("%s: got %v and the logs %+v, want %d logs", step, err, logs, len(want))
		}
		for i, l := range logs {
			if !l.EndedAt.Equal(want[i]) {
				t.Errorf("%s: log %d ended at %v, want %v", step, l.Number, l.EndedAt, want[i])
			}
		}
	}

	wantEnds("joined", w.AdmitMember(ctx, first, now))
	wantEnds("admitted again with its key", w.AdmitMember(ctx, first, now))
	wantEnds("replaced before its first head", w.AdmitMember(ctx, second, now), now)

	head := anchor.Head{Seq: 1, Hash: hex.EncodeToString(hashOf("1")), Time: now}
	key := anchor.KeyName(second.Key)
	wantEnds("a head", w.RecordAuditHead(ctx, "m", key, anchor.Head{}, head, false), now, time.Time{})
	wantEnds("removed", w.RemoveMember(ctx, "m", later), now, later)

	wantEnds("registered again", w.PutMember(ctx, second), now, later)
	next := anchor.Head{Seq: 2, Hash: head.Hash, Time: later}
	wantEnds("its log goes on", w.RecordAuditHead(ctx, "m", key, head, next, false), now, time.Time{})
}

func TestNoAuditLogEndsAtLevel9(t *testing.T) {
	s, w, _ := newStoreAt(t, level9)
	m := identity.Member{ID: "m", Address: "m:1", Key: lastingKey(t)}
	if err := w.AdmitMember(t.Context(), m, now); err != nil {
		t.Fatal(err)
	}
	if err := w.RemoveMember(t.Context(), "m", now); err != nil {
		t.Fatal(err)
	}
	if logs := must[[]anchor.Log](t)(s.AuditLogs()); len(logs) != 0 {
		t.Errorf("the logs are %+v, want none, as in release 0.10.0", logs)
	}
}

func TestDiscardedRootIsKeptFromLevel11(t *testing.T) {
	for _, level := range []uint32{level10, level11} {
		s, w, _ := newStoreAt(t, level)
		ctx, x := t.Context(), identity.AuthorityX509
		active := must[identity.Authority](t)(w.CreateAuthority(ctx, authority(x, "one")))
		discarded := must[identity.Authority](t)(w.PrepareAuthority(ctx, now, prepared(x, "two")))
		if err := w.DropAuthority(ctx, now, x, "two"); err != nil {
			t.Fatal(err)
		}

		want := []anchor.Certificate{{DER: discarded.Cert}, {DER: active.Cert, Root: true}}
		if level == level10 {
			want = want[1:]
		}
		if got := must[[]anchor.Certificate](t)(s.RootHistory()); !reflect.DeepEqual(got, want) {
			t.Errorf("at level %d the history is %v, want %v", level, got, want)
		}
	}
}
