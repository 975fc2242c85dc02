package relay

import (
	"testing"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

func failure() identity.Traffic {
	flow := identity.Flow{Kind: identity.TrafficFailed, From: web, To: db, Port: 1, Reason: identity.FailedProgram}
	return identity.Traffic{Flow: flow, Count: 1, First: time.Now(), Last: time.Now()}
}

func TestFailuresGoSoonAndAlone(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.report(false, failure(), count(web, "/", true))
		m := r.nextReport()
		if len(m.GetTraffic()) != 1 || m.Traffic[0].Kind != string(identity.TrafficFailed) {
			t.Fatalf("the first report is %v, want only the failure", m)
		}
		r.answer(&nodev1.Recorded{Id: m.Id})
		r.wantRecords(1, 1)

		r.report(false, failure(), failure())
		r.wantRecords(0, 0)
		time.Sleep(failurePause)
		r.wantRecords(1, 2)
	})
}

func TestStoppingAgentSendsItsFailuresAtOnce(t *testing.T) {
	f, link := failures{next: time.Now().Add(time.Hour)}, &Link{}
	f.add(failure())
	if r, _ := f.cut(link, false); r != nil {
		t.Errorf("during the pause, the report is %v, want none", r)
	}
	if r, _ := f.cut(link, true); r == nil {
		t.Error("a stopping agent has no report, want the failure")
	}
}

func TestOlderMemberIsToldOfFailuresOnlyOnce(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.report(false, failure())
		r.answer(&nodev1.Recorded{Id: r.nextReport().Id, Refused: "unknown kind", Invalid: true})
		time.Sleep(failurePause)
		r.report(false, failure(), count(web, "/", true))
		r.wantRecords(1, 1)
		if got := r.Stats(); got.Lost != 0 {
			t.Errorf("the stats are %+v, want no lost counts", got)
		}

		r.connect()
		r.report(false, failure())
		r.wantRecords(1, 1)
	})
}

func TestMemberIsToldWhetherAProxyRuns(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		first := r.ProxyRuns(db)
		r.wantRules(none)
		if ack := r.push(r.set(5, "a")...).GetRulesAck(); !ack.GetProxyRunning() {
			t.Errorf("the acknowledgement is %v, want it to say that a proxy runs", ack)
		}

		second := r.ProxyRuns(db)
		first(false)
		if m := r.sent(); m != nil {
			t.Errorf("while a proxy is left, the agent sends %v, want nothing", m)
		}

		second(true)
		if m := r.sent(); m != nil {
			t.Errorf("after a crash, the agent sends %v, want nothing", m)
		}

		r.ProxyRuns(db)(false)
		if ack := r.sent().GetRulesAck(); ack.GetRevision() != 5 || ack.GetProxyRunning() {
			t.Errorf("after the last proxy, the acknowledgement is %v, want revision 5 and no proxy", ack)
		}
	})
}
