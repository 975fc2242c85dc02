package membership

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/peers"
)

// sealPoll is how often a rotation's progress is checked.
const sealPoll = 100 * time.Millisecond

var errNoSealing = fmt.Errorf("%w: this member does not support changing its data encryption keys, because it is a "+
	"custom build without key management",
	identity.ErrPrecondition)

// SealStatus says which data keys there are, what is sealed under each, and what every member has.
func (s *Service) SealStatus(ctx context.Context, _ *adminv1.Empty) (*adminv1.SealStatusResponse, error) {
	c := &s.cfg.Sealing
	if !c.enabled() {
		return nil, errNoSealing
	}
	under, total, err := s.countSealed()
	if err != nil {
		return nil, err
	}
	resp := &adminv1.SealStatusResponse{Values: total}
	active, _ := s.activeTerm()
	resp.ValuesOld = resp.Values - under[active.Number]
	for _, t := range s.cfg.State.SealTerms() {
		resp.Terms = append(resp.Terms, &adminv1.SealStatusResponse_Term{
			Number: t.Number, KeyId: hex.EncodeToString(t.KeyID), State: string(t.State), Holders: t.Holders,
			CreatedAt: timestamppb.New(t.CreatedAt), Values: under[t.Number],
		})
	}
	if active.Number == 0 { // before the first term is recorded
		resp.ValuesOld = 0
	}
	resp.Members = s.sealReports(ctx)
	return resp, nil
}

// sealReports asks the members which keys they have: at least those on the list are in the answer.
func (s *Service) sealReports(ctx context.Context) []*adminv1.SealStatusResponse_Member {
	return s.sealReportsOf(s.cfg.Cluster.Health(ctx))
}

func (s *Service) sealReportsOf(healths []peers.MemberHealth, err error) []*adminv1.SealStatusResponse_Member {
	byID := map[string]*adminv1.SealStatusResponse_Member{}
	for _, h := range healths {
		out := &adminv1.SealStatusResponse_Member{Id: h.ID, Problem: h.Problem}
		info, parseErr := peers.ParseMemberInfo(h.Info)
		if h.Reachable && parseErr == nil {
			out.Kek, out.Terms = info.KEK, info.SealTerms
		} else if out.Problem == "" {
			out.Problem = "cannot get the member's status"
		}
		byID[h.ID] = out
	}
	for _, m := range s.cfg.State.Members() {
		if byID[m.ID] == nil {
			byID[m.ID] = &adminv1.SealStatusResponse_Member{Id: m.ID, Problem: "cannot get the member's status"}
			if err != nil {
				byID[m.ID].Problem = err.Error()
			}
		}
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b *adminv1.SealStatusResponse_Member) int {
		return strings.Compare(a.Id, b.Id)
	})
}

// RotateSeal makes a data key and streams the progress of its activation. Any member can make the key. The leader does
// the rest, even if the caller disconnects.
func (s *Service) RotateSeal(_ *adminv1.Empty, stream grpc.ServerStreamingServer[adminv1.SealProgress]) error {
	if !s.cfg.Sealing.enabled() {
		return errNoSealing
	}
	number, detail, err := s.beginRotation(stream.Context())
	if err != nil {
		return fmt.Errorf("rotating the data key: %w", err)
	}
	if err := s.followRotation(stream.Context(), number, detail, stream.Send); err != nil {
		return fmt.Errorf("rotating to data key %d: %w", number, err)
	}
	return nil
}

func (s *Service) beginRotation(ctx context.Context) (number uint32, detail string, err error) {
	c := &s.cfg.Sealing
	terms := s.cfg.State.SealTerms()
	if _, ok := s.activeTerm(); !ok {
		return 0, "", fmt.Errorf("%w: the cluster has not registered its first data encryption key yet. Try again "+
			"shortly",
			identity.ErrUnavailable)
	}
	for _, t := range terms {
		if t.State == identity.SealPending {
			return t.Number, fmt.Sprintf("data key %d is already being distributed", t.Number), nil
		}
		if !s.holdsTerm(&t) {
			return 0, "", fmt.Errorf("%w: this member has not fetched data encryption key %d yet. Try again, or run "+
				"the command on another member",
				identity.ErrUnavailable, t.Number)
		}
	}
	number, id, err := c.Keys.Generate(ctx)
	if err != nil {
		return 0, "", err
	}
	// The key is now on disk. A crash leaves at worst an unused key.
	err = s.cfg.State.PutSealTerm(ctx, s.cfg.Now(), number, id)
	if errors.Is(err, identity.ErrPrecondition) || errors.Is(err, identity.ErrInvalid) {
		err = errors.Join(err, c.Keys.Forget(ctx, number, id))
	}
	if err != nil {
		return 0, "", fmt.Errorf("proposing data key %d: %w", number, err)
	}
	s.cfg.Log.Info("data key created", "term", number)
	return number, fmt.Sprintf("data key %d created", number), nil
}

// followRotation sends progress until every value is sealed under the key.
func (s *Service) followRotation(ctx context.Context, number uint32, detail string,
	send func(*adminv1.SealProgress) error) error {
	tick := time.NewTicker(sealPoll)
	defer tick.Stop()
	var last *adminv1.SealProgress
	for {
		p, err := s.rotationProgress(number)
		if err != nil {
			return err
		}
		if detail != "" {
			p.Detail, detail = detail, ""
		}
		if last == nil || !sameProgress(last, p) {
			if err := send(p); err != nil {
				return err
			}
			last = p
		}
		if p.Phase == "done" {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w: stopped waiting (%w), but the data encryption key rotation continues in the "+
				"background. To see its progress, run: `countersign seal status`",
				identity.ErrUnavailable, context.Cause(ctx))
		case <-tick.C:
		}
	}
}

func sameProgress(a, b *adminv1.SealProgress) bool {
	x, y := proto.CloneOf(a), proto.CloneOf(b)
	x.Detail, y.Detail = "", ""
	return proto.Equal(x, y)
}

func (s *Service) rotationProgress(number uint32) (*adminv1.SealProgress, error) {
	terms := s.cfg.State.SealTerms()
	i := slices.IndexFunc(terms, func(t identity.SealTerm) bool { return t.Number == number })
	if i < 0 {
		return nil, fmt.Errorf("%w: the new data encryption key was discarded, because the member that created it "+
			"was lost before sharing it. Nothing changed. To try again, run: `countersign seal rotate`",
			identity.ErrUnavailable)
	}
	t := terms[i]
	if t.State == identity.SealPending {
		waiting := s.waitingFor(&t)
		total := uint64(max(1, len(s.cfg.State.Members())))
		p := &adminv1.SealProgress{
			Phase: "distribute", Done: total - uint64(len(waiting)), Total: total, WaitingFor: waiting,
		}
		if len(waiting) == 0 {
			p.Phase = "activate"
		} else {
			p.Detail = "waiting for " + strings.Join(waiting, ", ")
		}
		return p, nil
	}
	if t.State == identity.SealRetired {
		return &adminv1.SealProgress{
			Phase: "done", Detail: fmt.Sprintf("data key %d has already been replaced by a newer key", number),
		}, nil
	}
	under, total, err := s.countSealed()
	if err != nil {
		return nil, err
	}
	done := under[number]
	if done < total {
		return &adminv1.SealProgress{
			Phase: "reseal", Done: done, Total: total, Detail: fmt.Sprintf("data key %d is now active", number),
		}, nil
	}
	return &adminv1.SealProgress{
		Phase: "done", Done: done, Total: total,
		Detail: fmt.Sprintf(
			"everything is encrypted with data key %d; older keys are kept to decrypt old logs, snapshots and backups",
			number),
	}, nil
}

// RewrapSeal seals everything under the active data key, and wraps this member's keyring under its present seal key.
func (s *Service) RewrapSeal(_ *adminv1.Empty, stream grpc.ServerStreamingServer[adminv1.SealProgress]) error {
	c := &s.cfg.Sealing
	if !c.enabled() {
		return errNoSealing
	}
	ctx := stream.Context()
	if err := c.Rewrap(ctx); err != nil {
		return fmt.Errorf("re-encrypting this member's keyring: %w", err)
	}
	s.cfg.Log.Info("keyring re-encrypted")
	if err := stream.Send(&adminv1.SealProgress{
		Phase: "rewrap", Done: 1, Total: 1,
		Detail: "this member's keyring is encrypted with its current seal key",
	}); err != nil {
		return err
	}
	n, err := s.reseal(ctx, func(done, total int) error {
		return stream.Send(&adminv1.SealProgress{Phase: "reseal", Done: uint64(done), Total: uint64(total)})
	})
	if err != nil {
		return fmt.Errorf("re-encrypting with the active data key: %w", err)
	}
	return stream.Send(&adminv1.SealProgress{
		Phase: "done", Done: uint64(n), Total: uint64(n),
		Detail: fmt.Sprintf("re-encrypted %s that used an older data key", prose.Count(n, "value", "values")),
	})
}
