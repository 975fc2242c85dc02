package admin

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// This file has the warnings of changes to authorities. For --strict, they come from a dry run before the change.

// refuseRotation refuses a strict rotation that leaves somebody behind unless an operator acts.
func refuseRotation(ctx context.Context, cmd *cobra.Command, c adminv1.TrustClient, req *adminv1.RotateRequest) error {
	if !callsStrictly(cmd) {
		return nil
	}
	dry := proto.CloneOf(req)
	dry.DryRun = true
	res, err := c.Rotate(ctx, dry)
	if err != nil {
		return err
	}
	return warnFirst(cmd, holdersLeft(res.Holders)...)
}

// refuseStep is refuseRotation for one step, which may also be forced.
func refuseStep(ctx context.Context, cmd *cobra.Command, c adminv1.TrustClient, do step,
	req *adminv1.AuthorityRequest) error {
	if !callsStrictly(cmd) {
		return nil
	}
	dry := proto.CloneOf(req)
	dry.DryRun = true
	res, err := do(c, ctx, dry)
	if err != nil {
		return err
	}
	return warnFirst(cmd, append(forcedGate(req, res), holdersLeft(res.Holders)...)...)
}

// holdersLeft returns what the table of a change lists as "to do".
func holdersLeft(all []*adminv1.TrustHolder) (warnings []string) {
	for _, h := range all {
		if h.Todo != "" {
			warnings = append(warnings, fmt.Sprintf("%s may need a manual update. %s",
				holderName(h), startSentence(h.Todo)))
		}
	}
	return warnings
}

// forcedGate warns if --force takes a step for which somebody is not ready.
func forcedGate(req *adminv1.AuthorityRequest, res *adminv1.AuthorityResponse) []string {
	if !req.Force || res.Gate == nil || res.Gate.Open {
		return nil
	}
	return []string{"--force takes this step without waiting until everyone is ready, so valid SVIDs may be rejected"}
}

// warnOfRollback warns if a rollback is possible only with --force.
func warnOfRollback(ctx context.Context, cmd *cobra.Command, c adminv1.TrustClient,
	req *adminv1.RollbackRequest) error {
	if !req.Force {
		return nil
	}
	_, unforced := c.Rollback(ctx, &adminv1.RollbackRequest{Kind: req.Kind, DryRun: true})
	if unforced == nil {
		return nil
	}
	if _, err := c.Rollback(ctx, &adminv1.RollbackRequest{Kind: req.Kind, DryRun: true, Force: true}); err != nil {
		return err
	}
	return warnFirst(cmd, "--force reactivates a tainted authority, whose key may be compromised")
}

// refuseDeadline refuses a strict change that gives the present phase a deadline in the past.
func refuseDeadline(ctx context.Context, cmd *cobra.Command, c adminv1.TrustClient,
	req *adminv1.ChangeRotationRequest) error {
	if !callsStrictly(cmd) {
		return nil
	}
	res, err := c.GetRotation(ctx, &adminv1.RotationRequest{Kind: req.Kind})
	if err != nil {
		return err
	}
	var warnings []string
	for _, r := range res.Rotations {
		var limit time.Duration
		switch identity.RotationPhase(r.Phase) {
		case identity.RotationActivate:
			limit = req.AckDeadline.AsDuration()
		case identity.RotationRevoke:
			limit = req.UseDeadline.AsDuration()
		}
		if limit > 0 {
			r.Deadline = timestamppb.New(r.PhaseAt.AsTime().Add(limit))
			warnings = append(warnings, passedDeadline(r, time.Now())...)
		}
	}
	return warnFirst(cmd, warnings...)
}

// passedDeadline warns if the deadline of a rotation's phase lies in the past.
func passedDeadline(r *adminv1.Rotation, now time.Time) []string {
	if r.Deadline == nil || r.Deadline.AsTime().After(now) {
		return nil
	}
	next := "the new authority begins to sign now"
	if r.Phase == string(identity.RotationRevoke) {
		next = "the old authority is revoked now, and its remaining SVIDs stop working"
	}
	return []string{"the deadline has already passed, because it counts from the start of the current phase. As a " +
		"result, " + next}
}
