package simulation

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/store"
)

// disasters happen alone, because Raft's promises do not cover a disk that goes back in time while other members fail.
// Those that go back in time take their copy when they begin, and strike when they end.
var disasters = map[string]fault{
	"roll back a member's disk":            disaster(rollBackDisk),
	"roll back the cluster":                disaster(rollBackCluster),
	"restore a backup":                     disaster(restore),
	"recover from one member":              disaster(recoverFrom),
	"clone a member":                       disaster(cloneMember),
	"clone an agent":                       cloneAgent,
	"lose a log while the others are down": disaster(loseLog),
	"give a workload too many entries":     crowd,
}

// disaster keeps the admin from removing a member in the same round.
func disaster(f fault) fault {
	return func(w *world, h *host, r *rand.Rand) func() {
		if !w.trouble.damage(h) {
			return nil
		}
		w.trouble.outage = true
		return f(w, h, r)
	}
}

func rollBackDisk(w *world, h *host, _ *rand.Rand) func() {
	w.freeze()
	earlier := w.copyFolder(h.dir, h.name)
	return func() {
		h.crash(true)
		h.replaceDisk(earlier)
		w.ledger.copied[h.name] = true
		defer h.keepDown()()
		// It has forgotten its vote, so the others must have a leader before it returns.
		w.check(available, w.await(failoverTime, func() error { return w.checkWrites(h) }))
	}
}

// rollBackCluster keeps the agents down half of the time, so that none tells the members what has happened.
func rollBackCluster(w *world, _ *host, r *rand.Rand) func() {
	return w.snapshotCluster(r.IntN(2) == 0, oneOf(r, 0, 15))
}

// snapshotCluster returns what puts the cluster back. Agents that are away return after so many writes at each member.
func (w *world) snapshotCluster(away bool, writes int) func() {
	w.freeze()
	taken, earlier := time.Now(), map[*host]string{}
	for _, h := range w.home.members {
		earlier[h] = w.copyFolder(h.dir, h.name)
	}
	return func() {
		unseen := away && w.level == store.Level
		w.loseCluster(period{taken, taken}, "")
		if unseen {
			for _, n := range w.nodes {
				defer w.stopNode(n, false)()
			}
		}
		for _, h := range w.home.members {
			h.replaceDisk(earlier[h])
			w.ledger.fork(h)
			h.start()
		}
		if unseen {
			w.seen["rollbacks without a witness"]++
			w.check(ascending, w.await(failoverTime, w.home.checkSequence))
			for range writes {
				w.check(available, w.await(failoverTime, func() error { return w.checkWrites() }))
			}
		}
	}
}

// loseCluster ends all members. The cluster will continue with a state that it had during p, except for
// the facts of the kind kept.
func (w *world) loseCluster(p period, kept string) {
	w.home.notePublished()
	for _, h := range w.home.members {
		h.crash(true)
	}
	w.model.rewind(p, time.Now(), kept)
	w.rewound, w.level = time.Now(), 0
	if w.trouble.trustChanged { // the authorities that were made since are lost
		w.trouble.force()
	}
}

// restore may keep the file of revocations, as the manual advises.
func restore(w *world, h *host, r *rand.Rand) func() {
	began := time.Now()
	file, err := w.saveBackup(h)
	if err != nil {
		return nil
	}
	taken := period{began, time.Now()}
	return func() {
		defer w.occupyAdmin()()
		w.sleep(time.Second) // for the member to save the last revocation
		saved, err := os.ReadFile(filepath.Join(h.dataDir(), revocation.FileName))
		kept := ""
		if err == nil && r.IntN(3) > 0 {
			kept = revocationFact("")
		}
		w.loseCluster(taken, kept)
		if h.replaceDisk(w.newFolder(h.name)); kept != "" {
			w.seen["restores with revocations"]++
			w.must(os.Mkdir(h.dataDir(), 0o700))
			w.writeFile(filepath.Join(h.dataDir(), revocation.FileName), saved)
		}
		h.continueAlone(func(d *datadir.Dir) error {
			_, err := d.Restore(background, h.config(), file, time.Now(), nil)
			return err
		})
	}
}

func recoverFrom(w *world, h *host, _ *rand.Rand) func() {
	began, reconnect := time.Now().Add(-atOnce), w.cutOff(h)
	return func() {
		w.loseCluster(period{began, time.Now()}, "")
		reconnect()
		h.continueAlone(func(d *datadir.Dir) error {
			return d.Recover(h.config(), func(raft.Recovery) error { return nil })
		})
	}
}

// continueAlone prepares a member's folder as the command does, and gives up the other members.
func (h *host) continueAlone(prepare func(*datadir.Dir) error) {
	d, err := datadir.At(h.config())
	h.w.must(err)
	h.w.check(available, prepare(d))
	for _, other := range h.members {
		other.lost = other != h
	}
	h.start()
}

// loseLog lets a member fall behind, and then leaves it with one that has lost its log. The two must elect no leader.
func loseLog(w *world, behind *host, r *rand.Rand) func() {
	reconnect := w.cutOff(behind)
	return func() {
		others := slices.DeleteFunc(slices.Clone(w.home.members), func(h *host) bool { return h == behind })
		r.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
		release := w.occupyAdmin()
		w.newAdmin(others[0], r.Uint64()).generate(adminv1.Secrets_PutSecret_FullMethodName) // something to lose
		release()
		for _, h := range others[1:] {
			h.crash(false)
			defer h.keepDown()()
		}
		others[0].loseLog()
		reconnect()
		w.sleep(20 * time.Second)
	}
}

// crowd adds more entries than a workload can have, for a while. That must take none of its identities away.
func crowd(w *world, h *host, r *rand.Rand) func() {
	defer w.occupyAdmin()()
	x, a := oneOf(r, w.workloads...), w.newAdmin(h, 0)
	if !w.trouble.none() { // the entries must go again at once
		return nil
	}
	records, possible := []*adminv1.ManifestRecord{}, facts{}
	for i := range rpc.MaxIdentities + 1 {
		e := &adminv1.Entry{SpiffeId: fmt.Sprint("spiffe://", homeDomain, "/crowd/", i), Selectors: x.selectors}
		records, possible[w.factOfEntry(e)] = append(records, entryRecord(e)), present
	}
	// The model is never told that they exist, because the workload need not get them.
	w.model.begin(possible, time.Now())
	a.method = adminv1.Manifests_Apply_FullMethodName
	options := &adminv1.ApplyOptions{Owner: "crowd", Prune: true, AllowEmpty: true, AllowMassDelete: true}
	w.check(available, w.await(failoverTime, func() error { return a.applyRecords(options, nil, records...) }))
	w.sleep(atOnce + 5*time.Second)
	w.check(available, w.await(failoverTime, func() error { return a.applyRecords(options, nil) }))
	for fact := range possible {
		w.model.learn(fact, "", time.Now())
	}
	return func() {}
}

// cloneMember starts a copy of a member's folder on another machine, after the original or before it. Exactly one of
// them must stop, and check must say so.
func cloneMember(w *world, h *host, r *rand.Rand) func() {
	clone := h.newHost(h.name)
	clone.level, clone.lost, clone.log.name = h.level, true, h.name+"'s copy"
	w.ledger.copied[h.name] = true
	h.lost = true // neither is started again
	moved := r.IntN(2) == 0
	if w.freeze(); moved {
		h.crash(false)
	}
	clone.dir = w.copyFolder(h.dir, h.name)
	if clone.start(); moved {
		w.sleep(upTo(r, 20*time.Second))
		h.start()
	}
	w.check(reported, w.await(failoverTime, func() error {
		if h.process != nil && clone.process != nil {
			return fmt.Errorf("%s runs twice", h.name)
		}
		return nil
	}))
	w.sleep(10 * time.Second)
	if h.process == nil && clone.process == nil {
		w.check(available, fmt.Errorf("%s and its copy have both stopped: %w", h.name,
			errors.Join(h.ended, clone.ended)))
	}
	if h.process == nil {
		w.home.members[h.index()], h, clone = clone, clone, h
	}
	h.lost = false
	w.collectAudit(clone)
	w.check(reported, w.home.checkReports("peers: member "+h.name))
	return func() {}
}

// cloneAgent starts a copy of a node's folders on another machine, which check must report.
func cloneAgent(w *world, _ *host, r *rand.Rand) func() {
	n, began := w.sickNode(r), time.Now()
	w.freeze()
	clone := &node{
		cluster: n.cluster, name: n.name, ip: w.newAddress(), dir: w.copyFolder(n.dir, n.name),
		certificate: n.certificate, token: n.token, log: w.newLogPipe(n.name + "'s copy"),
	}
	clone.start()
	w.check(reported, w.await(recoveryTime, func() error {
		err := w.home.checkReports(n.id, clone.ip)
		if w.trouble.forced || !w.model.must(nodeFact(n.name), period{from: began}, present) {
			return nil // the copy may be unable to connect
		}
		return err
	}))
	return func() {
		clone.keptDown++
		clone.crash(false)
	}
}
