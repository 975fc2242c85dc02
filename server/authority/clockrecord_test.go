package authority

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/cluster/clock"
)

// TestStepAtAMemberThatIsBehind: an operator takes a step at a member whose clock is days behind. That does not shorten
// the leader's waits.
func TestStepAtAMemberThatIsBehind(t *testing.T) {
	const behind = 3 * 24 * time.Hour
	r := newRotor(t)
	r.Crowd(nil)
	s, old := r.connect(r.Node("a")), r.Active(x509Kind)
	r.begin(x509Kind)
	r.led(x509Kind)
	r.says(s, used(old.ID, 2, time.Time{}))
	r.led(x509Kind)
	r.Now = r.Now.Add(ackSettle)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	fresh := r.Active(x509Kind)
	r.says(s, used(fresh.ID, 500, time.Time{}))
	r.Now = r.Now.Add(time.Minute)

	r.Jump(-behind)
	ctx, trust := r.operator()
	if _, err := trust.Rollback(ctx, &adminv1.RollbackRequest{Kind: "x509"}); err != nil {
		t.Fatal(err)
	}
	r.Jump(behind)
	r.anotherLeads()
	r.srv.LoadAuthorities()
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	if got := r.authorityNow(x509Kind, fresh.ID); got.State != identity.AuthorityRetiring {
		t.Errorf("500 SVIDs are under it, and it is %s", got.State)
	}
}

// TestReportOfAMemberWithAWrongClock: a member that has just started does not know its earlier agents, whatever start
// time its clock gives.
func TestReportOfAMemberWithAWrongClock(t *testing.T) {
	for _, off := range []time.Duration{0, -year, year} {
		r := newRotor(t)
		a := r.Node("a") // it was connected to m3, until that went down, and has yet to find another
		r.Now = r.Now.Add(30 * 24 * time.Hour)
		r.Crowd(map[string]time.Duration{"m3": off})
		started := r.Now.Add(-time.Minute)
		r.Other("m3", func(s *memberv1.ReportResponse_Self) {
			s.StartedAt, s.KnowsSince, s.Now = timestamppb.New(started.Add(off)), timestamppb.New(started.Add(off)),
				timestamppb.New(r.Now.Add(off))
		})
		r.begin(x509Kind)
		r.led(x509Kind)
		r.Now = r.Now.Add(ackSettle)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationActivate)
		old := r.Active(x509Kind)
		r.begun(func(x *identity.Rotation) { x.Ignore = []string{a.ID} })
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationRevoke)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationRevoke) // for what m3 may have minted
		r.Now = r.Now.Add(r.srv.cfg.MaxStaleness + identity.MaxX509TTL)
		r.led(x509Kind)
		r.at(x509Kind, identity.RotationDone)
		if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityRevoked {
			t.Errorf("%v: it ends with %s", off, got.State)
		}
	}
}

// TestMembersWithoutATimeConfirmNothing: an answer without a time does not count towards the majority.
func TestMembersWithoutATimeConfirmNothing(t *testing.T) {
	r := newRotor(t)
	r.byAge()
	r.Crowd(nil)
	r.Cluster.Health = mute(r.Cluster.Health)
	if err := r.clock.Sweep(t.Context()); !errors.Is(err, identity.ErrUnavailable) || r.Sweeps.Load() != 0 {
		t.Errorf("%d sweeps, %v", r.Sweeps.Load(), err)
	}
	before := r.ids()
	r.Jump(year)
	for range 10 {
		_ = r.lead(x509Kind)
		_ = r.lead(jwtKind)
		r.Now = r.Now.Add(time.Hour)
	}
	if got := r.ids(); got != before {
		t.Errorf("its clock jumped, and it has %s, before %s", got, before)
	}
}

// mute removes the time from the answers of all members but m1.
func mute(
	health func(context.Context) ([]peers.MemberHealth, error),
) func(context.Context) ([]peers.MemberHealth, error) {
	return func(ctx context.Context) ([]peers.MemberHealth, error) {
		all, err := health(ctx)
		for i := range all {
			info, infoErr := peers.ParseMemberInfo(all[i].Info)
			if infoErr != nil || all[i].ID == "m1" {
				continue
			}
			info.Now = time.Time{}
			if all[i].Info, infoErr = info.Marshal(); infoErr != nil {
				return nil, infoErr
			}
		}
		return all, err
	}
}

// TestCompromisedAndAClockThatJumps: a compromised authority is revoked despite clock jumps, and not left to the sweep.
func TestCompromisedAndAClockThatJumps(t *testing.T) {
	r := newRotor(t)
	r.Now = r.Now.Add(2 * clock.SteadyTime)
	r.clock.TimeInDoubt() // makes it check its clock
	old := r.Active(x509Kind)
	ctx, trust := r.operator()
	if _, err := trust.Rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Compromised: old.ID}); err != nil {
		t.Fatal(err)
	}
	r.says(r.connect(r.Node("a")), used(old.ID, 1, time.Time{}))
	r.led(x509Kind)
	r.Now = r.Now.Add(urgentAckDeadline)
	r.led(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	r.Jump(2 * year)
	_ = r.lead(x509Kind)
	r.at(x509Kind, identity.RotationRevoke)
	r.Jump(-2 * year)
	r.Now = r.Now.Add(urgentUseDeadline)
	r.led(x509Kind)
	if got := r.authorityNow(x509Kind, old.ID); got.State != identity.AuthorityRevoked {
		t.Errorf("the compromised authority is %s", got.State)
	}
}
