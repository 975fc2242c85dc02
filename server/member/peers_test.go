package member

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// findings returns the warnings and errors of one check as text.
func (m *member) findings(t *testing.T, check string) (out string) {
	t.Helper()
	res, err := adminv1.NewCheckupClient(m.adminConn(t)).Examine(t.Context(), &adminv1.ExamineRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range res.Findings {
		if f.Check == check && f.Severity != "notice" {
			out += fmt.Sprintln(f.Severity, f.Where, f.What, f.Todo)
		}
	}
	return out
}

// loopbackDNS resolves every name to this machine.
func loopbackDNS(m *member) {
	m.dialer.Lookup = func(context.Context, string) ([]string, error) { return []string{"127.0.0.1"}, nil }
}

func byName(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return "ca.test:" + port
}

func TestEmptyFirstMemberAsksItsPeers(t *testing.T) {
	c, peer := testConfig(t), byName(newFakeMember(t, "example.org").address)
	c.Cluster.Peers = []string{freeAddress(t), peer}
	m := newMember(c, slog.New(slog.DiscardHandler))
	loopbackDNS(m)
	if err := allowNewCA(c); err != nil {
		t.Fatal(err)
	}
	_, err := m.openDataDir(t.Context(), nil)
	if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), peer) ||
		exists(filepath.Join(c.DataDir, "member.json")) {
		t.Fatalf("with a live peer: %v", err)
	}

	// That answer has cancelled the grant, so it still counts while the peer is down.
	if err := m.newCAGuard().check(t.Context()); !errors.Is(err, errNoNewCA) || !strings.Contains(err.Error(), peer) {
		t.Fatalf("after a peer has answered: %v", err)
	}

	// A first installation starts: its peers are down, or serve another trust domain.
	c = testConfig(t)
	c.Cluster.Peers = []string{c.Advertise, freeAddress(t), newFakeMember(t, "other.org").address}
	_, _, stop := startMember(t, c)
	stop()

	// The peer comes back. The member's own address under another name is no finding.
	c.Cluster.Peers = append(c.Cluster.Peers, byName(c.Advertise), peer)
	m, _, _ = startMember(t, c, loopbackDNS)
	if got := m.findings(t, "peers"); !strings.HasPrefix(got, "error peer "+peer) || strings.Count(got, "\n") != 1 {
		t.Errorf("check reports: %s", got)
	}
}
