package authority

import (
	"testing"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
)

// The first authorities are recorded before they are stored, and are made once.
func TestFirstAuthorities(t *testing.T) {
	m := servertest.NewMember(t)
	s, err := New(Config{
		Self: m.Self, State: m.State, CA: m.CA, RPC: m.RPC,
		Keys: &Keys{Self: m.Self, KeySettings: KeySettings{Open: servertest.FakeOpen}, Seal: servertest.FakeSeal},
	})
	m.State.Must(err)
	m.Audit.Down = servertest.ErrAuditDown
	if err := s.EnsureAuthorities(t.Context()); err == nil || s.LoadAuthorities() || s.CheckSigning() == nil {
		t.Fatalf("without an audit log: %v, %d authorities", err, len(m.State.Authorities()))
	}
	m.Audit.Down = nil
	for range 2 {
		m.State.Must(s.EnsureAuthorities(t.Context()))
	}
	if n := len(m.Audit.Find(audit.AuthorityCreate, audit.Attempted)); n != 2 || len(m.State.Authorities()) != 2 {
		t.Errorf("%d records for %d authorities, want one of each kind", n, len(m.State.Authorities()))
	}
	s.LoadAuthorities()
	m.State.Must(s.CheckSigning())
}

func TestClosedDownstreamStreamsAreNotCounted(t *testing.T) {
	d, err := newDownstreams()
	if err != nil {
		t.Fatal(err)
	}
	for i := range MaxDownstreamStreams + 1 {
		if err := d.open("below"); (err == nil) != (i < MaxDownstreamStreams) {
			t.Fatalf("stream %d: %v", i+1, err)
		}
	}
	for range MaxDownstreamStreams {
		d.close("below")
	}
	if len(d.streams) != 0 {
		t.Errorf("still counted: %v", d.streams)
	}
}

// A rotation believes what a connected cluster says that it uses, and a follower's probe says nothing.
func TestSilentStreamRevivesNoOldReport(t *testing.T) {
	d, err := newDownstreams()
	if err != nil {
		t.Fatal(err)
	}
	for _, reports := range []bool{true, false, true} {
		if err := d.open("below"); err != nil {
			t.Fatal(err)
		}
		if reports {
			d.setReport("below", clusterBelow{reportsUse: true})
		}
		if got := d.parties(x509Kind, nil)[0].Connected; got != reports {
			t.Errorf("connected = %t with a stream for which reports = %t", got, reports)
		}
		d.close("below")
	}
}
