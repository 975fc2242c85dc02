package member

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/testing/simnet"
)

// memberTokenFile returns a file with a new join token of the member's cluster.
func (m virtualMember) memberTokenFile(t *testing.T) string {
	t.Helper()
	token, err := adminv1.NewAdminClient(m.socket).CreateToken(t.Context(),
		&adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
	path := filepath.Join(t.TempDir(), "token")
	if err == nil {
		err = os.WriteFile(path, []byte(token.Token), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func TestRevocationIsReportedBeforeTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := simnet.New(1, time.Millisecond)
		leader := startVirtual(t, network, 1, "")
		startVirtual(t, network, 2, "join_token_file: "+leader.memberTokenFile(t))
		silent := startVirtual(t, network, 3, "join_token_file: "+leader.memberTokenFile(t))
		time.Sleep(20 * time.Second) // until all vote
		mend := network.Add(simnet.Rule{From: silent.ip, Drop: true})
		defer mend()

		// A search would wait longer than this for the silent member.
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()
		made, err := adminv1.NewRevocationsClient(leader.socket).CreateRevocation(ctx,
			&adminv1.CreateRevocationRequest{Id: "spiffe://example.org/web"})
		if err != nil {
			t.Fatalf("got %v, want the revocation with its report", err)
		}
		said := strings.Join(made.Warnings, "\n")
		if !made.Report.GetSecretsIncomplete() || !strings.Contains(said, "a revoked key may still work") {
			t.Errorf("report = %v and warnings = %q, want both to say what they lack", made.Report, said)
		}
	})
}

func TestOutageOfTheLeaderAndThenOfTheQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := simnet.New(1, time.Millisecond)
		leader := startVirtual(t, network, 1, "")
		follower := startVirtual(t, network, 2, "join_token_file: "+leader.memberTokenFile(t))
		third := startVirtual(t, network, 3, "join_token_file: "+leader.memberTokenFile(t))
		time.Sleep(20 * time.Second) // until all vote
		revoke := func() error {
			_, err := adminv1.NewRevocationsClient(follower.socket).CreateRevocation(t.Context(),
				&adminv1.CreateRevocationRequest{Id: "spiffe://example.org/web"})
			return err
		}

		wake := network.Add(simnet.Rule{From: leader.ip, Drop: true})
		if err := revoke(); err != nil {
			t.Errorf("with a silent leader, got %v, want a revocation under the next one", err)
		}

		mend := network.Add(simnet.Rule{Drop: true})
		wake()
		if revoke() == nil {
			t.Error("a revocation succeeded without a quorum")
		}
		time.Sleep(task.ReportAfter + 2*time.Minute)
		if len(follower.taskFindings(t)) == 0 {
			t.Error("no task is reported without a quorum")
		}
		mend()
		// The check gathers the findings of all members, and two of them make a quorum before the last has reconnected.
		until(t, "every member hears the leader", func() bool {
			return max(leader.node.Staleness(), follower.node.Staleness(), third.node.Staleness()) <= time.Second
		})
		if got := follower.taskFindings(t); len(got) != 0 {
			t.Errorf("after the quorum has returned, got %q, want no finding", got)
		}
	})
}
