package clock

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// clockWarn and clockError bound the difference between two clocks. New SVIDs are backdated by 10 s, so a larger
// difference makes peers refuse them.
const clockWarn, clockError = 2 * time.Second, 10 * time.Second

// ConfirmTime trusts this member's clock if it shows the date that the operator gave.
func (s *Service) ConfirmTime(ctx context.Context,
	req *adminv1.ConfirmTimeRequest) (*adminv1.ConfirmTimeResponse, error) {
	day, err := time.Parse(time.DateOnly, req.Date)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot parse the date %q. Give today's date as YYYY-MM-DD",
			identity.ErrInvalid, rpc.ShortText(req.Date))
	}
	now := s.cfg.Now().UTC()
	// it may be another day where the operator is
	if now.Before(day.AddDate(0, 0, -1)) || !now.Before(day.AddDate(0, 0, 2)) {
		return nil, fmt.Errorf(
			"%w: you gave %s as today's date, but the clock of member %s shows %s. Correct the date, or fix that "+
				"clock with NTP",
			identity.ErrPrecondition, req.Date, s.cfg.MemberID, now.Format(time.RFC3339))
	}
	if !s.Alone() {
		if _, err := s.KnownTime(ctx); err != nil {
			return nil, fmt.Errorf(
				"%w: cannot confirm the time, because comparing the members' clocks failed (%v). With several voting "+
					"members, a majority of their clocks must agree. Check NTP",
				identity.ErrPrecondition, err)
		}
		return &adminv1.ConfirmTimeResponse{Now: timestamppb.New(now)}, nil
	}
	if err := s.confirm(); err != nil {
		return nil, err
	}
	s.cfg.Log.Info("an admin confirmed the time", "now", now, "date", req.Date)
	s.cfg.Confirmed()
	return &adminv1.ConfirmTimeResponse{Now: timestamppb.New(now)}, nil
}

// Clock tells the time of this member.
func (s *Service) Clock(context.Context, *adminv1.ClockRequest) (*adminv1.ClockResponse, error) {
	return &adminv1.ClockResponse{Now: timestamppb.New(s.cfg.Now())}, nil
}

// ExamineClocks compares the members' clocks with this one's, allowing for the time that their answers took.
func (s *Service) ExamineClocks(_ context.Context, x *checks.Report) {
	if doubt := s.Doubts(); s.jumped() != 0 && len(doubt) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Member(s.cfg.MemberID),
			Problem:  doubt[0],
			Remedy:   "compare the member's clock with the real time, and follow the advice above",
		})
	}
	for id, info := range x.Infos {
		if info.Now.IsZero() || id == s.cfg.MemberID {
			continue
		}
		off := Offset(info.Now, x.Now.Add(-x.Took), x.Now)
		if d := off.Abs(); d >= clockWarn {
			severity := checks.Warning
			if d >= clockError {
				severity = checks.Error
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Member(id),
				Problem: fmt.Sprintf("this member's clock is %v %s that of %s",
					d.Round(100*time.Millisecond), aheadOf(off), s.cfg.MemberID),
				Remedy: "run NTP on both machines. Otherwise, agents may reject SVIDs as expired or not yet valid",
			})
		}
	}
}
