package push

import (
	"crypto/rand"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

func reportOf(n int, proofs []*nodev1.Proof) *nodev1.Report {
	m := &nodev1.Report{Id: rand.Text(), Proofs: proofs}
	for range n {
		m.Traffic = append(m.Traffic, api.TrafficToWire(&identity.Traffic{
			Flow:  identity.Flow{Kind: identity.TrafficConnection, From: web, To: db, Port: 5432},
			Count: 1, First: time.Now(), Last: time.Now(),
		}))
	}
	return m
}

func wantRecorded(t *testing.T, m *nodev1.Recorded) {
	t.Helper()
	if m == nil || m.Refused != "" {
		t.Fatalf("not recorded: %v", m)
	}
}

func TestReportsAreCheckedAndCountOnce(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p, log := r.connect("a"), r.member.Audit
		proofs, end := p.proofs(db), time.Now().Add(time.Hour)
		wantRefused(t, p.report(reportOf(1, p.proofs(web))), "for a different ID")
		wantRefused(t, p.report(reportOf(1, nil)), "0 proofs")
		m := reportOf(2, proofs)
		m.Traffic[1].To = web
		wantRefused(t, p.report(m), "another destination")
		m.Traffic[1].To, m.Traffic[1].Kind = db, "x"
		if !p.report(m).Invalid {
			t.Error("an unknown kind is not invalid")
		}

		time.Sleep(24 * time.Hour) // the workload has long ended
		m = reportOf(2, proofs)
		log.Set(func() { log.Down = servertest.ErrAuditDown })
		if a := p.report(m); a.Refused == "" || a.Invalid {
			t.Errorf("without an audit log: %v", a)
		}
		log.Set(func() { log.Down = nil })
		wantRecorded(t, p.report(m))
		wantRecorded(t, r.connect("a").report(m))
		got := log.Find(audit.Connect, audit.OK)
		if len(got) != 2 || got[1].Details.Get(audit.ReportKey) != m.Id+"-2" {
			t.Fatalf("the records are %+v, want one for each part of the report", got)
		}
		if traffic, _ := audit.TrafficOf(&got[0]); !traffic.Last.Equal(end) {
			t.Errorf("traffic at %v by an SVID that ended at %v", traffic.Last, end)
		}
		time.Sleep(identity.MaxTrafficAge)
		wantRefused(t, p.report(reportOf(1, proofs)), "expired at")
		p.report(reportOf(api.MaxReportTraffic+1, proofs))
		if p.ctx.Err() == nil {
			t.Error("the stream outlives an oversized report")
		}
	})
}

func TestReportsBeyondTheBudgetWait(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		loud, quiet := r.connect("pod:c/n/u"), r.connect("quiet")
		proofs := loud.proofs(db)
		for range podRecords * burstSeconds / 100 {
			wantRecorded(t, loud.report(reportOf(100, proofs)))
		}
		loud = r.connect(loud.name)
		if a := loud.report(reportOf(100, proofs)); a != nil || r.RecordStats().Waiting != 100 {
			t.Fatalf("beyond the budget: %v, %+v", a, r.RecordStats())
		}
		wantRefused(t, loud.report(reportOf(1, proofs)), "still being processed")
		wantSet(t, loud.subscribe(db, nil), 0)
		wantRecorded(t, quiet.report(reportOf(1, quiet.proofs(db))))
		wantRecorded(t, (<-loud.out).GetRecorded())
	})
}

func TestFailedCallsAreProvenAndNotRecorded(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var told []identity.Traffic
		r.cfg.CallFailed = func(_ string, t *identity.Traffic) { told = append(told, *t) }
		p := r.connect("a")
		failures := func(n int, prover string) *nodev1.Report {
			m := reportOf(n, p.proofs(prover))
			m.Traffic[0].Kind = string(identity.TrafficFailed)
			return m
		}

		wantRefused(t, p.report(failures(1, web)), "for a different ID")
		wantRefused(t, p.report(failures(2, db)), "mixes failed calls")
		wantRecorded(t, p.report(failures(1, db)))
		if records := r.member.Audit.Find(audit.Connect, audit.OK); len(told) != 1 || len(records) > 0 {
			t.Errorf("the check was told %v, and the records are %v, want one failure and no record", told, records)
		}

		told = nil
		m := failures(2, db)
		m.Traffic[1].Kind = m.Traffic[0].Kind
		earlier := api.TimeToWire(api.TimeFromWire(m.Traffic[0].Last).Add(-10 * time.Second))
		m.Traffic[1].First, m.Traffic[1].Last = earlier, earlier
		wantRecorded(t, p.report(m))
		if len(told) != 2 || !told[0].Last.Before(told[1].Last) {
			t.Errorf("the check was told %v, want both failures, the earlier one first", told)
		}
	})
}

func TestProxyRunsOnlyWhileItsAgentSaysSo(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		p := r.connect("a")
		p.subscribe(db, nil)
		for _, running := range []bool{false, true, false} {
			ack := &nodev1.RulesAck{SpiffeId: db, ProxyRunning: running}
			p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RulesAck{RulesAck: ack}}
			synctest.Wait()
			if ofDB, ofWeb := r.HasProxy(db), r.HasProxy(web); ofDB != running || ofWeb {
				t.Errorf("HasProxy is %t for db and %t for web, want %t and false", ofDB, ofWeb, running)
			}
		}
	})
}

func TestWhoLacksAnAlgorithm(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.connect("old")
		p := r.connectWith("new", &nodev1.Hello{Algorithms: identity.UsableAlgorithms()})
		ack := &nodev1.RevocationsAck{ProxyLacks: map[string]string{"ml-dsa-65": db}}
		p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RevocationsAck{RevocationsAck: ack}}
		synctest.Wait()

		for alg, want := range map[identity.Algorithm]map[string]string{
			identity.P384: {"old": ""}, identity.MLDSA65: {"old": "", "new": db},
		} {
			got := map[string]string{}
			for _, party := range r.Lacking(alg) {
				got[party.ID] = party.Proxy
			}
			if !maps.Equal(got, want) {
				t.Errorf("those who lack %s are %v, want %v", alg, got, want)
			}
		}
	})
}
