package simulation

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/member/datadir"
)

// historyBreak is a fixed schedule for one agent, and one member unless it needs more.
type historyBreak struct {
	Cause string
	// Agent says how the agent returns: at once ("ahead"), after more writes than were lost ("overtaken"), or after
	// those and its own restart ("restarted").
	Agent string
}

// TestBreaksInHistory revokes one ID, deletes the revocation of another and blocks a third, and then breaks the
// history. The owners must be served, check must report exactly the real losses, and repeating the changes must work.
func TestBreaksInHistory(t *testing.T) {
	skipUnlessLong(t)
	run := func(name string, b historyBreak, oldLevel bool) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := simulate(t, plan{
				Seed: 1, Latency: time.Millisecond, SnapshotAfter: 8192, OldLevel: oldLevel, Break: &b,
			})
			if r.Failure+r.Stalled != "" {
				t.Errorf("want that %s: %s%s\n%s", r.Invariant, r.Failure, r.Stalled, strings.Join(r.Events, "\n"))
			}
		})
	}
	for _, cause := range []string{"restart", "pause", "snapshot", "recover", "restore"} {
		for _, agent := range []string{"ahead", "overtaken", "restarted"} {
			run(cause+"/"+agent, historyBreak{cause, agent}, false)
		}
	}
	run("snapshot/previous level", historyBreak{"snapshot", "overtaken"}, true)
	run("snapshot/stranded", historyBreak{Cause: "wrong clock"}, false)
}

// runWrongClock loses an epoch whose time was too far ahead for the cluster to follow the agent.
func (w *world) runWrongClock(h *host, x *workload) {
	strike, _ := w.prepareBreak(h, "snapshot")
	h.clock.set(2 * time.Hour)
	w.must(w.checkWrites())
	h.clock.set(0)
	w.sleep(atOnce)
	strike()
	stranded := func() error { return w.home.checkReports(x.node.id, "revocation that the cluster lost") }
	w.check(reported, w.await(failoverTime, stranded))
	w.must(x.node.reinstall()) // as the finding advises
	w.check(available, w.await(atOnce, func() error { return w.checkOwner(x, true) }))
	w.check(reported, h.checkLossReported(""))
}

func (w *world) runBreak(b historyBreak) {
	// 1. Give each of three IDs a workload.
	w.trouble.begin().outage = true
	w.makeIssuers()
	size := 1
	if b.Cause == "recover" {
		size = members
	}
	w.home = w.newCluster(homeDomain, "m", size)
	h, n := w.home.members[0], w.newNode(w.home, "n1", false)
	revoked, deleted, blocked := ids[0], ids[1], ids[2]
	owners, at := map[string]*workload{}, adminv1.NewRevocationsClient(h)
	for _, id := range []string{revoked, deleted, blocked} {
		owners[id] = n.addWorkload()
		_, err := h.admin().CreateEntry(background, &adminv1.Entry{SpiffeId: id, Selectors: owners[id].selectors})
		w.must(err)
	}
	if b.Cause == "wrong clock" {
		w.runWrongClock(h, owners[revoked])
		return
	}
	stolen := map[string]*revocation.SVID{}
	revoke := func(id string, block *durationpb.Duration) {
		var err error
		stolen[id], err = w.mintFacts(id)
		w.must(err)
		_, err = at.CreateRevocation(background, &adminv1.CreateRevocationRequest{Id: id, Block: block})
		w.must(err)
	}
	change := func() {
		revoke(revoked, nil)
		_, err := at.DeleteRevocation(background, &adminv1.RevocationRequest{Name: deleted})
		w.must(err)
		revoke(blocked, durationpb.New(time.Hour))
	}
	expect := func(when string, blocks bool) {
		w.notef("checking %s", when)
		w.check(available, w.await(atOnce, func() (err error) {
			for id, x := range owners {
				err = errors.Join(err, w.checkOwner(x, id != blocked || !blocks),
					w.checkCopy(x, stolen[id], id != deleted))
			}
			return err
		}))
	}

	// 2. Make the changes, which the agent sees, after the point to which the cluster may return.
	revoke(deleted, nil)
	strike, loses := w.prepareBreak(h, b.Cause)
	change()
	expect("before the break", true)
	replacement, err := w.mintFacts(revoked)
	w.must(err)
	w.sleep(2 * time.Second)

	// 3. Break the history.
	comeBack := func() {}
	switch b.Agent {
	case "overtaken":
		comeBack = w.isolate(n.ip)
	case "restarted":
		comeBack = w.stopNode(n, false)
	}
	w.home.notePublished()
	before := w.home.published.Sequence
	strike()
	for i := 0; i < 20 && b.Agent != "ahead"; i++ {
		w.must(w.await(failoverTime, func() error { return w.checkWrites(h.members[1:]...) }))
	}
	comeBack()
	w.check(ascending, w.await(failoverTime, func() error {
		a, err := h.admin().GetAgent(background, &adminv1.NameRequest{Name: n.id})
		if a.GetAckedBundleSequence() <= before {
			return errors.Join(err, fmt.Errorf("the agent has no bundle above %d", before))
		}
		return nil
	}))
	expect("after the break", !loses)
	severity := map[string]string{"snapshot": "warning", "recover": "notice", "restore": "notice"}[b.Cause]
	w.sleep(2 * time.Second)
	w.check(reported, h.checkLossReported(severity))

	// 4. Repeat what was lost. That also covers what the lost history has issued.
	if loses {
		change()
	} else {
		revoke(revoked, nil)
	}
	expect("after the repetition", true)
	w.check(denied, w.checkCopy(owners[revoked], replacement, true))
}

// prepareBreak takes the copy to which strike returns, if it loses anything.
func (w *world) prepareBreak(h *host, cause string) (strike func(), loses bool) {
	switch cause {
	case "restart":
		return func() { h.crash(false); h.start() }, false
	case "pause": // all that a member sees of one is its clock's jump
		return func() {
			h.clock.set(31 * time.Second)
			w.must(w.checkWrites())
			h.clock.set(0)
		}, false
	case "restore":
		file, err := w.saveBackup(h)
		w.must(err)
		return func() {
			h.crash(false)
			h.dir = w.newFolder(h.name)
			h.continueAlone(func(d *datadir.Dir) error {
				_, err := d.Restore(background, h.config(), file, time.Now(), nil)
				return err
			})
		}, true
	}
	w.sleep(time.Second) // for a follower to get the last write
	w.freeze()
	earlier := w.copyFolder(h.dir, h.name)
	return func() {
		for _, m := range h.members {
			m.crash(false)
		}
		h.dir = earlier
		if cause == "snapshot" {
			h.start()
			return
		}
		h.continueAlone(func(d *datadir.Dir) error {
			return d.Recover(h.config(), func(raft.Recovery) error { return nil })
		})
	}, true
}

func (w *world) saveBackup(h *host) (file string, _ error) {
	chunks, err := exchange[adminv1.BackupChunk](w, h, adminv1.Admin_SaveBackup_FullMethodName, &adminv1.Empty{})
	if err != nil {
		return "", err
	}
	var data []byte
	for _, c := range chunks {
		data = append(data, c.Data...)
	}
	return w.writeFile(filepath.Join(w.newFolder("backup"), "backup"), data), nil
}

// mintFacts returns what revocations see of a new SVID.
func (w *world) mintFacts(id string) (*revocation.SVID, error) {
	res, err := adminv1.NewMintClient(w.home.intact()).MintX509(background,
		&adminv1.MintX509Request{SpiffeId: id, PublicKey: w.publicKey(w.newKey())})
	if err != nil {
		return nil, err
	}
	return new(revocation.OfCertificate(spiffeid.RequireFromString(id), w.certificate(nil, res.Chain...).Leaf)), nil
}

// checkOwner asks for a token that no cache has.
func (w *world) checkOwner(x *workload, served bool) error {
	err := w.askAgent(x, func(ctx context.Context, r *agentRun) error {
		_, err := r.FetchJWT(ctx, x.attest, []string{fmt.Sprint(time.Now().UnixNano())}, spiffeid.ID{})
		return err
	})
	if (err == nil) != served || (len(x.svids()) > 0) != served {
		return fmt.Errorf("%s has %d X.509-SVIDs, and a JWT-SVID gives %v; want it served: %t",
			x.name, len(x.svids()), err, served)
	}
	return nil
}

var errWrongVerdict = errors.New("a proxy misjudges an SVID")

// checkCopy shows an SVID to the revocations that the workload's proxy would get.
func (w *world) checkCopy(x *workload, svid *revocation.SVID, refused bool) error {
	return w.askAgent(x, func(ctx context.Context, r *agentRun) error {
		set, err := r.Revocations(ctx)
		if err == nil && (set.Covers(svid, time.Now()) != nil) != refused {
			return fmt.Errorf("%w: at %s, %s with mark %d; want it refused: %t",
				errWrongVerdict, x.name, svid.ID, svid.Mark, refused)
		}
		return err
	})
}

// loseRevocation puts the cluster back to before a revocation, and lets it overtake the agents that hold it.
func loseRevocation(w *world) {
	id, a := w.workloads[0].svids()[0].ID.String(), w.newAdmin(w.home.intact(), 0)
	w.trouble.begin().outage = true
	putBack := w.snapshotCluster(true, 5)
	reason := w.model.nameRevocation(revocationTerms{made: time.Now()})
	a.method = adminv1.Revocations_CreateRevocation_FullMethodName
	w.must(a.change(&adminv1.CreateRevocationRequest{Id: id, Reason: reason}, facts{revocationFact(id): reason}))
	w.sleep(5 * time.Second)
	putBack()
	w.recover()
}

// checkNewSVIDsCount requires that no revocation of a lost history covers a new SVID. Waiting for the recovery does not
// show that: with the lifetimes here, a revocation spares all SVIDs that are issued 150 s after it, which is less than
// recoveryTime. With the default settings that is an hour.
func (w *world) checkNewSVIDsCount() error {
	for _, id := range ids {
		svid, err := w.mintFacts(id)
		if err != nil { // it is blocked or an admin's, or a compromised key is back
			continue
		}
		w.seen["new SVIDs shown after a loss"]++
		for _, n := range w.nodes {
			if err := w.checkCopy(n.workloads[0], svid, false); errors.Is(err, errWrongVerdict) {
				return err
			}
		}
	}
	return nil
}

// checkLossReported requires one finding of a loss with this severity, or none if that is empty.
func (h *host) checkLossReported(severity string) error {
	ctx, cancel := context.WithTimeout(background, time.Minute)
	defer cancel()
	res, err := adminv1.NewCheckupClient(h).Examine(ctx, &adminv1.ExamineRequest{})
	var got []string
	for _, f := range res.GetFindings() {
		if containsAny(f.What, "rolled back to an earlier state") {
			got = append(got, f.Severity)
		}
	}
	if !slices.Equal(got, strings.Fields(severity)) {
		return errors.Join(err, fmt.Errorf("check reports the loss as %q, want %q: %v", got, severity, res))
	}
	return err
}
