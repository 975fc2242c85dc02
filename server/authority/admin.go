package authority

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
)

func kindOf(name string) (identity.AuthorityKind, error) {
	switch kind := identity.AuthorityKind(name); kind {
	case identity.AuthorityX509, identity.AuthorityJWT:
		return kind, nil
	}
	return "", fmt.Errorf("%w: unknown kind of authority %q. Use %s or %s",
		identity.ErrInvalid, rpc.ShortText(name), identity.AuthorityX509, identity.AuthorityJWT)
}

// checkChangeable returns why this member cannot change authorities now.
func (s *Service) checkChangeable(ctx context.Context) error {
	if !s.rotates() {
		return fmt.Errorf("%w: authority rotation is not enabled on this member", identity.ErrPrecondition)
	}
	// Decide on a state that has every acknowledged write.
	if err := s.cfg.ReadBarrier(ctx); err != nil {
		return fmt.Errorf("confirming with the leader that this member is up to date: %w", err)
	}
	return nil
}

func checkIgnore(names []string) error {
	if len(names) > identity.MaxIgnored {
		return fmt.Errorf("%w: too many names in --ignore (%d, the limit is %d)",
			identity.ErrInvalid, len(names), identity.MaxIgnored)
	}
	for _, n := range names {
		if n == "" || len(n) > 2048 {
			return fmt.Errorf("%w: a name in --ignore is empty or too long (%d bytes). Give a member's name, or the "+
				"SPIFFE ID of an agent or downstream cluster", identity.ErrInvalid, len(n))
		}
	}
	return nil
}

// deadlineOr returns the requested deadline, or the default.
func deadlineOr(asked *durationpb.Duration, otherwise time.Duration) (time.Duration, error) {
	if asked == nil {
		return otherwise, nil
	}
	if err := asked.CheckValid(); err != nil || asked.AsDuration() < 0 {
		return 0, fmt.Errorf("%w: the deadline %v is out of range. Give a positive duration, or 0 for no deadline",
			identity.ErrInvalid, asked.AsDuration())
	}
	return asked.AsDuration(), nil
}

// Rotate begins a rotation, which the leader carries out (rotate.go).
func (s *Service) Rotate(ctx context.Context, req *adminv1.RotateRequest) (*adminv1.Rotation, error) {
	ctx = skipmembers.Ensure(ctx)
	kind, err := kindOf(req.Kind)
	if err != nil {
		return nil, err
	}
	r := identity.Rotation{
		Kind: kind, Phase: identity.RotationPrepare, Taint: req.Taint || req.Compromised != "",
		Compromised: req.Compromised != "", Ignore: merged(req.Ignore, nil), Why: "by " + rpc.CallOf(ctx).Name(),
	}
	ack, use := defaultAckDeadline, time.Duration(0)
	if req.Compromised != "" {
		ack, use = urgentAckDeadline, urgentUseDeadline
		r.Why = compromiseReason(ctx, req.Compromised)
	}
	if s.cfg.Rotating.Quick {
		ack, use, r.Taint = quickAckDeadline, quickUseDeadline, r.Taint || req.UseDeadline == nil
	}
	var err1, err2 error
	r.AckDeadline, err1 = ackDeadlineOr(req.AckDeadline, ack)
	r.UseDeadline, err2 = deadlineOr(req.UseDeadline, use)
	if err := errors.Join(err1, err2, checkIgnore(req.Ignore), s.checkChangeable(ctx)); err != nil {
		return nil, err
	}
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	if !ok {
		return nil, fmt.Errorf("%w: there is no active %s authority to replace yet. Try again shortly",
			identity.ErrUnavailable, kind)
	}
	r.Old = active.ID
	if err := s.chooseAlgorithm(&r, req, active); err != nil {
		return nil, err
	}
	if kind == identity.AuthorityX509 || s.busy(kind) {
		if err := s.checkUntainted(ctx); err != nil {
			return nil, err
		}
	}
	if req.Compromised != "" && req.Compromised != active.ID {
		return nil, fmt.Errorf("%w: the active %s authority is %s, not %q. To mark an inactive authority as "+
			"compromised, run: `countersign authority taint --now --kind %s -- %s`",
			identity.ErrPrecondition, kind, active.ID, rpc.ShortText(req.Compromised),
			kind, shellword.Quote(rpc.ShortText(req.Compromised)))
	}
	old, ok := s.rotation(kind)
	inProgress := ok && !old.Ended() && (r.Compromised || !s.waitsForDate(&old))
	replaces := inProgress && req.Algorithm != "" && s.waitsForUpstream(&old)
	if inProgress && !replaces {
		if req.Compromised != "" && old.Phase == identity.RotationRevoke {
			return s.supersede(ctx, old, r, req)
		}
		if req.Compromised == "" {
			return nil, fmt.Errorf("%w: a rotation of the %s authority is already in progress (started at %s, now in "+
				"phase %s). To see its progress, run: `countersign bundle status`",
				identity.ErrPrecondition, kind, old.StartedAt.UTC().Format(time.RFC3339), old.Phase)
		}
		// Speed up the running rotation. Its prepared authority can sign soonest, because clients already trust it.
		// A repeated command neither restarts the wait, nor replaces a deadline by its default.
		hurried := withoutUnpublishedChange(old)
		if !old.Compromised {
			hurried.Why, hurried.PhaseAt = r.Why+s.reusedKeyNote(kind), s.cfg.Clock.TimeOnRecord(ctx)
		}
		if !old.Compromised || req.AckDeadline != nil {
			hurried.AckDeadline = r.AckDeadline
		}
		if !old.Compromised || req.UseDeadline != nil {
			hurried.UseDeadline = r.UseDeadline
		}
		hurried.Compromised, hurried.Taint, hurried.NotBefore = true, true, time.Time{}
		hurried.Ignore = merged(old.Ignore, r.Ignore)
		return s.submitRotation(ctx, hurried, old.Revision, req.DryRun)
	}
	if err := s.mayPrepare(kind); err != nil {
		return nil, err
	}
	if err := s.checkExternalKey(ctx, &r); err != nil {
		return nil, err
	}
	change := s.judgeChange(ctx, &r, req.Accept)
	if change.Refusal != "" && !req.DryRun {
		return nil, fmt.Errorf("%w: %s", identity.ErrPrecondition, change.Refusal)
	}
	discarded := s.discardedKey(kind, req.DryRun)
	if !req.DryRun {
		if err := s.takeOver(ctx, kind); err != nil {
			return nil, err
		}
	}
	now := s.cfg.Clock.TimeOnRecord(ctx)
	r.StartedAt, r.PhaseAt = now, now
	if r.Compromised {
		r.Why += s.reusedKeyNote(kind)
	}
	if replaces {
		r = replacing(old, r, req)
	}
	out, err := s.submitRotation(ctx, r, r.Revision, req.DryRun)
	if err != nil {
		return nil, err
	}
	if replaces {
		out.Problem = "" // it is that of the replaced rotation, and may advise this very command
	}
	if req.DryRun {
		out.Gate, out.Refusal, out.Holders = change.Gate, change.Refusal, append(out.Holders, change.Holders...)
	}
	out.Holders = append(out.Holders, discarded...)
	return out, nil
}

// mayPrepare says why no other authority can be made.
func (s *Service) mayPrepare(kind identity.AuthorityKind) error {
	if kind != identity.AuthorityX509 || s.cfg.Keys.X509Key == nil || s.cfg.Upstream != nil {
		return nil
	}
	active, ok := s.findAuthority(kind, "", identity.AuthorityActive)
	if ok && s.cfg.Keys.NewX509Key != nil && s.cfg.Keys.NewX509Key(active.KeyURI) {
		return nil
	}
	return fmt.Errorf("%w: cannot create a new authority, because ca.key still names the current key. On every "+
		"member, move the value of ca.key to ca.old_keys and set ca.key to a new key. Then restart each member and "+
		"try again",
		identity.ErrPrecondition)
}

func (s *Service) submitRotation(ctx context.Context, r identity.Rotation, ifRevision uint64,
	dry bool) (*adminv1.Rotation, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	if !dry {
		var err error
		if r, err = s.putRotation(ctx, r, ifRevision); err != nil {
			return nil, err
		}
	}
	out := s.rotationToWire(ctx, r)
	out.DryRun = dry
	if dry || r.Taint {
		out.Holders = s.holdersOfRotation(ctx, &r, dry)
	} else if old, ok := s.findAuthority(r.Kind, r.Old, ""); ok && !r.Ended() {
		out.Holders = s.holdersToWire(s.pinChanges(old, s.newAuthorityOf(&r)), false)
	}
	return out, nil
}

// rotationToWire returns a rotation's status with its gate.
func (s *Service) rotationToWire(ctx context.Context, r identity.Rotation) *adminv1.Rotation {
	out := &adminv1.Rotation{
		Kind: string(r.Kind), Phase: string(r.Phase), NewAuthority: r.New, OldAuthority: r.Old, Why: r.Why,
		StartedAt: api.TimeToWire(r.StartedAt),
		PhaseAt:   api.TimeToWire(r.PhaseAt),
		NotBefore: api.TimeToWire(r.NotBefore), Ignore: r.Ignore, Taint: r.Taint,
		Problem: s.rotations.problemOf(r.Kind), Rollback: isRollback(&r), Algorithm: string(r.Algorithm),
	}
	var d time.Duration
	switch r.Phase {
	case identity.RotationActivate:
		d = r.AckDeadline
		if a, ok := s.findAuthority(r.Kind, r.New, ""); ok && a.State == identity.AuthorityPrepared {
			out.Gate = s.shown.get(&r, func() gate { return s.activationGate(ctx, a, &r) })
		}
	case identity.RotationRevoke:
		d = r.UseDeadline
		if a, ok := s.findAuthority(r.Kind, r.Old, ""); ok &&
			(a.State == identity.AuthorityRetiring || a.State == identity.AuthorityTainted) {
			out.Gate = s.shown.get(&r, func() gate { return s.revokeGate(ctx, &r, a) })
		}
	}
	if d > 0 {
		out.Deadline = api.TimeToWire(r.PhaseAt.Add(d))
	}
	return out
}

// gateCache holds the last displayed gate of each kind, so that any number of watchers cause one census per second.
type gateCache struct {
	mu   sync.Mutex
	last map[identity.AuthorityKind]cachedGate
}

type cachedGate struct {
	of string // rotation
	at time.Time
	g  *adminv1.Gate
}

func (s *gateCache) get(r *identity.Rotation, look func() gate) *adminv1.Gate {
	key := fmt.Sprint(r.Revision, r.Phase, r.Ignore)
	s.mu.Lock()
	defer s.mu.Unlock()
	if last := s.last[r.Kind]; last.of == key && time.Since(last.at) < rotatePoll {
		return last.g
	}
	g := look().ignoring(r.Ignore)
	if s.last == nil {
		s.last = map[identity.AuthorityKind]cachedGate{}
	}
	s.last[r.Kind] = cachedGate{key, time.Now(), g.toWire()}
	return s.last[r.Kind].g
}

func (s *Service) rotationsOf(kind string) ([]identity.Rotation, error) {
	if !s.rotates() {
		return nil, fmt.Errorf("%w: authority rotation is not enabled on this member", identity.ErrPrecondition)
	}
	all := s.cfg.State.Rotations()
	if kind == "" {
		return all, nil
	}
	k, err := kindOf(kind)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(all), func(r identity.Rotation) bool { return r.Kind != k }), nil
}

// GetRotation returns the status of rotations.
func (s *Service) GetRotation(ctx context.Context, req *adminv1.RotationRequest) (*adminv1.RotationList, error) {
	all, err := s.rotationsOf(req.Kind)
	if err != nil {
		return nil, err
	}
	ctx = skipmembers.Begin(ctx, skipmembers.ConnectTime)
	out := &adminv1.RotationList{}
	if req.Kind != string(identity.AuthorityJWT) {
		out.Held = s.heldRenewal(ctx)
	}
	for _, r := range all {
		status := s.rotationToWire(ctx, r)
		if req.Holders {
			status.Holders = s.holdersOfRotation(ctx, &r, false)
		}
		out.Rotations = append(out.Rotations, status)
	}
	return out, nil
}

// WatchRotation streams a rotation's status until it ends.
func (s *Service) WatchRotation(req *adminv1.RotationRequest,
	stream grpc.ServerStreamingServer[adminv1.Rotation]) error {
	ctx := stream.Context()
	if _, err := kindOf(req.Kind); err != nil {
		return err
	}
	var sent *adminv1.Rotation
	for {
		all, err := s.rotationsOf(req.Kind)
		if err != nil {
			return err
		}
		if len(all) == 0 {
			return fmt.Errorf("%w: the %s authority was never rotated", identity.ErrNotFound, req.Kind)
		}
		if now := s.rotationToWire(ctx, all[0]); !proto.Equal(now, sent) {
			if req.Holders && all[0].Ended() {
				now.Holders = s.holdersOfRotation(ctx, &all[0], false)
			}
			if err := stream.Send(now); err != nil {
				return err
			}
			sent = now
		}
		if all[0].Ended() {
			return nil
		}
		select {
		case <-s.stopping:
			return fmt.Errorf("%w: this member is stopping. Connect to another member to keep watching",
				identity.ErrUnavailable)
		default:
		}
		if !retry.Sleep(ctx, rotatePoll) {
			return ctx.Err()
		}
	}
}

// ChangeRotation sets a rotation's ignored parties and deadlines.
func (s *Service) ChangeRotation(ctx context.Context, req *adminv1.ChangeRotationRequest) (*adminv1.Rotation, error) {
	kind, err := kindOf(req.Kind)
	if err := errors.Join(err, checkIgnore(req.Ignore)); err != nil {
		return nil, err
	}
	if err := s.checkChangeable(ctx); err != nil {
		return nil, err
	}
	r, ok := s.rotation(kind)
	if !ok || r.Ended() {
		return nil, fmt.Errorf("%w: no rotation of the %s authority is in progress", identity.ErrPrecondition, kind)
	}
	var err1, err2 error
	was := r
	r.Ignore = merged(r.Ignore, req.Ignore)
	r.AckDeadline, err1 = ackDeadlineOr(req.AckDeadline, r.AckDeadline)
	r.UseDeadline, err2 = deadlineOr(req.UseDeadline, r.UseDeadline)
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	if postpones(was.AckDeadline, r.AckDeadline) || postpones(was.UseDeadline, r.UseDeadline) {
		if err := s.checkUntainted(ctx); err != nil {
			return nil, err
		}
	}
	return s.submitRotation(ctx, r, r.Revision, false)
}

// postpones compares two deadlines, of which 0 means none.
func postpones(was, now time.Duration) bool { return was != 0 && (now == 0 || now > was) }

// checkUntainted refuses an admin whose SVID is under a tainted authority. A thief of that key can sign such an SVID,
// so it may only hasten a rotation, revoke what is tainted, and begin to replace the JWT key.
func (s *Service) checkUntainted(ctx context.Context) error {
	if rpc.CallOf(ctx).Kind != rpc.Remote {
		return nil
	}
	_, err := s.cfg.RPC.Admit(ctx, authn.AdminChange)
	return err
}

// rollbackReason begins the reason of a rotation that was rolled back. Every release has stored these words, so they
// also identify a rollback that an older member has made.
const rollbackReason = "rolled back by "

func isRollback(r *identity.Rotation) bool { return strings.HasPrefix(r.Why, rollbackReason) }

// reasonInstead returns the reason of r when why replaces its present one. A rollback stays recognizable.
func reasonInstead(r *identity.Rotation, why string) string {
	if !isRollback(r) {
		return why
	}
	rollback, _, _ := strings.Cut(r.Why, "; ")
	return rollback + "; " + why
}

// Rollback undoes a rotation. Before activation it drops the new authority. After activation the old authority signs
// again, and the new one is revoked like any retired authority.
func (s *Service) Rollback(ctx context.Context, req *adminv1.RollbackRequest) (*adminv1.Rotation, error) {
	kind, err := kindOf(req.Kind)
	if err != nil {
		return nil, err
	}
	if err := s.checkChangeable(ctx); err != nil {
		return nil, err
	}
	r, ok := s.rotation(kind)
	switch {
	case isRollback(&r) && r.Ended():
		return nil, fmt.Errorf("%w: there is nothing to undo, because the last rotation of the %s authority is "+
			"already rolled back. To start a new rotation, run: `countersign bundle rotate --kind %[2]s`",
			identity.ErrPrecondition, kind)
	case isRollback(&r) && req.Now:
		return s.withdrawNow(ctx, r, r.Revision, req.DryRun)
	case isRollback(&r): // undoing it would make the rejected authority sign again
		out := s.rotationToWire(ctx, r)
		out.DryRun = req.DryRun
		return out, nil
	case !ok || r.Ended():
		return nil, fmt.Errorf(
			"%w: no rotation of the %s authority is in progress, and a finished rotation cannot be rolled back. To "+
				"replace the current authority, run: `countersign bundle rotate --kind %s`",
			identity.ErrPrecondition, kind, kind)
	}
	why := rollbackReason + rpc.CallOf(ctx).Name()
	fresh, made := s.findAuthority(kind, r.New, "")
	now := s.cfg.Clock.TimeOnRecord(ctx)
	if r.New == "" || !made || fresh.State == identity.AuthorityPrepared {
		return s.abandon(ctx, r, why, req.DryRun)
	}
	old, ok := s.findAuthority(kind, r.Old, "")
	switch {
	case !ok || old.State == identity.AuthorityRevoked:
		return nil, fmt.Errorf("%w: cannot roll back, because the old authority %s is already revoked",
			identity.ErrPrecondition, r.Old)
	case old.State == identity.AuthorityTainted && !req.Force:
		return nil, fmt.Errorf("%w: the old authority %s is tainted. If you are sure that its key is not "+
			"compromised, add --force to roll back to it",
			identity.ErrPrecondition, r.Old)
	}
	// A third authority, under a renewed upstream certificate, may be active while the rotation waits to revoke. The
	// earlier upstream certificate may be expired or close to it.
	if signs, ok := s.findAuthority(kind, "", identity.AuthorityActive); ok && signs.ID != r.New && signs.ID != r.Old {
		return nil, fmt.Errorf("%w: it is too late to roll back, because a newer authority (%s) is already active. "+
			"Wait until this rotation has revoked %s, and then start a new rotation",
			identity.ErrPrecondition, signs.ID, r.Old)
	}
	if err := s.checkUnbanned(old); err != nil {
		return nil, err
	}
	back := identity.Rotation{
		Kind: kind, New: r.Old, Old: r.New, Phase: identity.RotationRevoke, Why: why, StartedAt: now, PhaseAt: now,
		AckDeadline: r.AckDeadline, UseDeadline: r.UseDeadline, Ignore: r.Ignore,
	}
	submit := s.submitRotation
	if req.Now {
		submit = s.withdrawNow
	}
	if req.DryRun {
		return submit(ctx, back, r.Revision, true)
	}
	// Activate first. If the second write fails, the leader reports that there is nothing to revoke, and another
	// rollback completes this one.
	if old.State != identity.AuthorityActive {
		if err := s.activate(ctx, old, true); err != nil {
			return nil, err
		}
	}
	out, err := submit(ctx, back, r.Revision, false)
	if err != nil {
		return nil, err
	}
	out.Problem = "" // the leader may have seen the state between the two writes, and would advise a rollback
	return out, nil
}

// withdrawNow is submitRotation for a rollback that does not wait for the rejected authority's SVIDs. Connected agents
// get a few seconds to replace theirs, and the answer names whoever is cut off.
func (s *Service) withdrawNow(ctx context.Context, back identity.Rotation, ifRevision uint64,
	dry bool) (*adminv1.Rotation, error) {
	if !back.Taint || postpones(withdrawDeadline, back.UseDeadline) { // a repeated command restarts no wait
		back.Taint, back.UseDeadline, back.PhaseAt = true, withdrawDeadline, s.cfg.Clock.TimeOnRecord(ctx)
	}
	out, err := s.submitRotation(ctx, back, ifRevision, dry)
	if rejected, ok := s.findAuthority(back.Kind, back.Old, ""); ok && err == nil && !dry {
		out.Holders = append(out.Holders, s.holdersToWire(s.cutOff(ctx, &back, rejected), false)...)
	}
	return out, err
}

func (s *Service) dropAuthority(ctx context.Context, a *identity.Authority) error {
	return s.changeState(ctx, a, identity.AuthorityRevoked, func() error {
		return s.cfg.State.DropAuthority(ctx, s.cfg.Now(), a.Kind, a.ID)
	})
}
