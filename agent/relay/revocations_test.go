package relay

import (
	"errors"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
)

const unknown = -1

func (r *rig) wantRevocations(want int) {
	r.t.Helper()
	synctest.Wait()
	got := unknown
	if held, _ := r.Revocations(); held != nil {
		got = held.Set.Len()
	}
	if got != want {
		r.t.Fatalf("%d revocations, want %d", got, want)
	}
}

func (r *rig) revoke(whole bool, ids ...string) error {
	part, end := &meshv1.Revocations{Whole: whole}, api.TimeToWire(wall().Add(time.Hour))
	for _, id := range ids {
		part.Records = append(part.Records, &meshv1.Revocation{Id: id, Before: end, ExpiresAt: end, Revision: 7})
	}
	_, err := r.member.AddRevocations(&nodev1.SyncResponse{
		Revision: 8, Message: &nodev1.SyncResponse_Revocations{Revocations: part},
	})
	return err
}

func TestRevocationsOutliveARestart(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.files.write = func(string, []byte, os.FileMode) error {
			r.files.write = durable.WriteFile
			return syscall.ENOSPC
		}
		r.revoke(true, web)
		r.wantRevocations(1)
		r.revoke(false, db)
		time.Sleep(maxRetry + time.Second)
		r.restart()
		r.wantRevocations(2)
		r.connect()
		r.revoke(true)
		r.wantRevocations(2)
	})
}

// TestRevocationsFile opens the sample, as it is and damaged.
func TestRevocationsFile(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		data, err := os.ReadFile("testdata/revocations.json")
		for _, c := range []struct {
			old, new string
			want     int
		}{{":1", ":2", unknown}, {"]}", "", unknown}, {"spiffe:", "", unknown}, {"", "", 2}} {
			r.files.save(revocation.FileName, []byte(strings.Replace(string(data), c.old, c.new, 1)), err)
			for range 2 {
				r.restart()
				r.wantRevocations(c.want)
			}
		}
		r.kill()
		r.start(false)
		r.wantFiles(0)
		r.connect()
		r.wantRevocations(unknown)
		r.revoke(true)
		r.wantRevocations(0)
	})
}

func TestANewClusterReplacesTheRevocations(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.revoke(true, web, db)
		r.BeginHistory()
		if err := r.revoke(false); !errors.Is(err, errAnew) || r.RevocationDigests() != nil {
			t.Fatalf("a delta against the old cluster's records: %v", err)
		}
		r.wantRevocations(2)
		r.revoke(true, db)
		r.wantRevocations(1)
	})
}

func TestMembersHearOfProxies(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		gone := r.CountProxy(web, false)
		if r.CountProxy(db, true); r.sent() != nil {
			t.Fatal("a member that has sent no revocations would end the stream")
		}
		r.revoke(true)
		ack := r.sent().GetRevocationsAck()
		if ack.GetRevision() != 8 || ack.Proxies != 1 || !slices.Equal(ack.OldProxies, []string{web}) {
			t.Errorf("the first: %v", ack)
		}
		gone()
		if ack := r.sent().GetRevocationsAck(); ack.GetRevision() != 8 || len(ack.OldProxies) > 0 {
			t.Errorf("after the old proxy has gone: %v", ack)
		}
	})
}

func TestMembersHearWhichAlgorithmsProxiesLack(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.CountAlgorithms(db, identity.UsableAlgorithms())
		gone := r.CountAlgorithms(web, []string{"ec-p256", "ec-p384"})
		r.revoke(true)
		if got := r.sent().GetRevocationsAck().GetProxyLacks(); len(got) != 1 || got["ml-dsa-65"] != web {
			t.Errorf("proxies lack %v, want only ml-dsa-65 at %s", got, web)
		}
		gone()
		if ack := r.sent().GetRevocationsAck(); ack == nil || len(ack.ProxyLacks) > 0 {
			t.Errorf("after that proxy has gone the agent sent %v, want a report without it", ack)
		}
	})
}
