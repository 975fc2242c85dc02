package simulation

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/simnet"
)

const (
	loseTheAPIServer = "lose-the-api-server"

	harmless = "a harmless edit never takes an unexpired SVID"
	renewed  = "no SVID expires while a member can renew it"

	// renewalTime is the least that is left of an SVID when its renewal becomes due.
	renewalTime = jwtTTL / 2
)

// podNode is a Kubernetes node whose pod has two volumes. One has an open stream, and the other is only fetched from.
// Its entry has only harmless edits, so the model need not know it.
type podNode struct {
	*node
	api   *apiServer
	entry *adminv1.Entry
	token string // empty from the agent's restart until the kubelet's next pass

	obstacles int       // how many faults keep all members from issuing
	ableSince time.Time // when the last of them ended
	finished  bool
}

// loseAPIServer takes the API server from one, two and all members, in an order that the seed chooses. Each outage
// has a harmless edit, which may meet a reconnection or a restart of the agent.
func loseAPIServer(w *world) {
	n := w.newPodNode()
	w.spawn(n.followStream)
	w.spawn(n.keepFetchingX509)
	w.spawn(n.keepFetchingJWTs)
	w.sleep(atOnce)

	outages := []struct {
		members int
		edit    func()
	}{
		{1, oneOf(w.rand, func() {}, n.edit)}, {2, oneOf(w.rand, n.edit, n.editAndReconnect)},
		{members, n.editAndReconnect}, {oneOf(w.rand, 0, members), n.editDuringRestart},
	}
	for _, i := range w.rand.Perm(len(outages)) {
		n.runOutage(outages[i].members, outages[i].edit)
	}

	n.remove()
	w.seen[loseTheAPIServer]++
	w.recover()
}

func (w *world) newPodNode() *podNode {
	api := w.newAPIServer()
	n := &podNode{api: api, token: api.podToken(), ableSince: time.Now(), node: &node{
		cluster: w.home, name: "k1", ip: w.newAddress(), log: w.newLogPipe("k1"), kubeCluster: api.name, kubeNode: "k1",
	}}
	w.must(n.reinstall())
	w.must(w.await(time.Minute, n.checkAdmitted))

	var err error
	n.entry, err = n.intact().admin().CreateEntry(background, &adminv1.Entry{
		SpiffeId: "spiffe://example.org/reviewed", Selectors: []string{"k8s:cluster:" + api.name, "k8s:ns:shop"},
	})
	w.must(err)
	return n
}

func (n *podNode) remove() {
	n.finished = true
	n.crash(false)

	at := n.intact().admin()
	_, err := at.DeleteEntry(background, &adminv1.NameRequest{Name: n.entry.Id})
	n.w.must(err)
	_, err = at.EvictAgent(background, &adminv1.NameRequest{Name: n.id})
	n.w.must(err)
	_, err = at.DeleteKubeCluster(background, &adminv1.NameRequest{Name: n.api.name})
	n.w.must(err)
}

// runOutage takes the API server from so many members, beginning with the agent's, for longer than an SVID lasts.
// After an outage for all, that member gets it back last.
func (n *podNode) runOutage(count int, edit func()) {
	w := n.w
	own := slices.IndexFunc(n.members, func(h *host) bool {
		return net.JoinHostPort(h.ip, mainPort) == n.run.Status().Member
	})
	hosts := slices.Concat(n.members[max(own, 0):], n.members)[:count]
	drop := oneOf(w.rand, false, true)
	defer n.api.failFor(hosts[:min(count, members-1)], drop)()

	restoreOne := func() {}
	if count == members {
		restoreOne = all(n.obstruct(), n.api.failFor(hosts[members-1:], drop))
	}
	w.sleep(upTo(w.rand, 5*time.Second))
	edit()
	w.sleep(atOnce + upTo(w.rand, atOnce))
	restoreOne()
	w.sleep(x509TTL)

	n.checkEditArrived()
}

// obstruct notes that no member can issue for the pod until undo is called.
func (n *podNode) obstruct() (undo func()) {
	n.obstacles++
	return func() {
		n.obstacles--
		n.ableSince = time.Now()
	}
}

func (n *podNode) edit() {
	n.entry.X509Ttl = durationpb.New(max(n.entry.X509Ttl.AsDuration(), x509TTL) + time.Second)
	n.w.notef("the pod's entry gets the lifetime %v", n.entry.X509Ttl.AsDuration())
	var err error
	n.entry, err = n.intact().admin().UpdateEntry(background, n.entry)
	n.w.must(err)
}

func (n *podNode) editAndReconnect() {
	n.edit()
	n.w.sleep(upTo(n.w.rand, 5*time.Second))
	n.w.notef("the connections of %s are reset", n.name)
	n.w.net.Reset(n.ip, simnet.Both, 1)
}

func (n *podNode) editDuringRestart() {
	defer n.obstruct()()
	n.w.notef("the agent of %s restarts", n.name)
	n.crash(false)
	n.token = ""
	n.edit()
	n.start()

	n.w.sleep(atOnce)
	n.token = n.api.podToken()
}

func (n *podNode) checkEditArrived() {
	u, err := n.fetch(n.run, "streamed")
	if err == nil && u.SVIDs[0].EntryRevision != n.entry.Revision {
		err = fmt.Errorf("the pod's SVID is of revision %d, want %d", u.SVIDs[0].EntryRevision, n.entry.Revision)
	}
	n.w.check(available, err)
}

// volume stands in for the CSI driver.
func (n *podNode) volume(name string) attestor.Func {
	return func(context.Context) (*attestor.Workload, error) {
		x := &attestor.Workload{Key: attestor.VolumeKey("pod", name), Evidence: identity.Evidence{Pod: "shop/pod/pod"}}
		n.w.inside(func() { x.Evidence.Token = []byte(n.token) })
		return x, nil
	}
}

// judge checks both invariants when the agent has failed a caller whose last SVID lasts until expires.
func (n *podNode) judge(r *agentRun, what string, expires time.Time, err error) {
	switch {
	case n.run != r || err == nil:
	case time.Now().Before(expires):
		n.w.check(harmless, fmt.Errorf("the pod lost %s %v before its expiry: %w", what, time.Until(expires), err))
	case n.obstacles == 0 && time.Since(n.ableSince) > renewalTime:
		n.w.check(renewed, fmt.Errorf("the pod lacks %s: %w", what, err))
	}
}

// repeat calls use every few seconds while the agent runs.
func (n *podNode) repeat(use func(*agentRun)) {
	for ; !n.finished; n.w.sleep(3 * time.Second) {
		if n.run != nil {
			use(n.run)
		}
	}
}

func (n *podNode) followStream() {
	var expires time.Time
	n.repeat(func(r *agentRun) {
		var err error
		n.w.outside(func() {
			err = r.Updates(r.ctx, n.volume("streamed"), func(u *identity.Update) error {
				expires = u.SVIDs[0].NotAfter
				return nil
			})
		})
		n.judge(r, "its stream", expires, err)
	})
}

func (n *podNode) fetch(r *agentRun, volume string) (u *identity.Update, err error) {
	n.w.outside(func() { u, err = r.Current(r.ctx, n.volume(volume)) })
	return u, err
}

func (n *podNode) keepFetchingX509() {
	var expires time.Time
	n.repeat(func(r *agentRun) {
		u, err := n.fetch(r, "fetched")
		n.judge(r, "an X.509-SVID", expires, err)
		if err == nil {
			expires = u.SVIDs[0].NotAfter
		}
	})
}

// keepFetchingJWTs expects a token only from the run of the agent that has cached it, and only beside an X.509-SVID.
func (n *podNode) keepFetchingJWTs() {
	expires := map[*agentRun]time.Time{}
	n.repeat(func(r *agentRun) {
		u, err := n.fetch(r, "fetched")
		if err != nil {
			return
		}

		var tokens []identity.JWTSVID
		n.w.outside(func() { tokens, err = r.FetchJWT(r.ctx, n.volume("fetched"), []string{"db"}, spiffeid.ID{}) })
		n.judge(r, "a JWT-SVID", expires[r], err)
		if err == nil {
			expires[r] = slices.MinFunc([]time.Time{tokens[0].ExpiresAt, u.SVIDs[0].NotAfter}, time.Time.Compare)
		}
	})
}
