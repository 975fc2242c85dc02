package adminapi

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/rpc"
)

// TokenStore holds the join tokens. The rules of server.State apply.
type TokenStore interface {
	// JoinTokens returns up to limit tokens with IDs above after. next is empty on the last page.
	JoinTokens(after string, limit int) (page []identity.JoinToken, next string, err error)
	// RevokeJoinToken must fail with identity.ErrPrecondition for a token that was used.
	RevokeJoinToken(ctx context.Context, now time.Time, id string) (identity.JoinToken, error)
}

// Tokens serves the JoinTokens API.
type Tokens struct {
	adminv1.UnsafeJoinTokensServer
	Service *Service
	Store   TokenStore
}

func checkTokenLabels(req *adminv1.CreateTokenRequest) error {
	var errs []error
	if req.Name != "" {
		errs = append(errs, identity.CheckAgentName(req.Name))
	}
	switch n := len(req.Labels); {
	case n > 0 && req.Purpose != identity.JoinAgent:
		return fmt.Errorf("%w: only an agent's join token can have labels", identity.ErrInvalid)
	case n > identity.MaxTokenLabels:
		return fmt.Errorf("%w: too many labels (%d, the limit is %d)", identity.ErrInvalid, n, identity.MaxTokenLabels)
	}
	for _, key := range slices.Sorted(maps.Keys(req.Labels)) {
		errs = append(errs, identity.CheckTokenLabel(key, req.Labels[key]))
	}
	return errors.Join(errs...)
}

// notesOnName names the agents that already have the name of a new token. It evicts none of them, because a name need
// not be unique, and the machine may depend on its old agent until it has used the token.
func (s *Service) notesOnName(token identity.JoinToken) (notes []string) {
	const most = 5
	if token.Purpose != identity.JoinAgent || token.Name == "" {
		return nil
	}

	for after, more := "", true; more; more = after != "" {
		var page []*identity.Agent
		page, after = s.cfg.State.Agents(after, maxPage)
		for _, a := range page {
			switch {
			case nodenames.Listed(a) != token.Name:
			case len(notes) == most:
				return append(notes, "more agents have this name. To see them, run: `countersign agent list`")
			case a.Banned:
				notes = append(notes, fmt.Sprintf("the banned agent %s is already named %q. The ban does not stop "+
					"its machine from joining with this token", a.ID, token.Name))
			default:
				notes = append(notes, fmt.Sprintf("an agent is already named %q, and its key stays valid. If the "+
					"token is for that agent's machine, use another one instead: `countersign token create --replace "+
					"%s`", token.Name, shellword.Quote(a.ID)))
			}
		}
	}
	return notes
}

// ListJoinTokens lists the tokens by ID.
func (t Tokens) ListJoinTokens(_ context.Context,
	req *adminv1.ListJoinTokensRequest) (*adminv1.ListJoinTokensResponse, error) {
	page, next, err := t.Store.JoinTokens(req.PageToken, defaultPage)
	if err != nil {
		return nil, fmt.Errorf("listing join tokens: %w", err)
	}
	out := &adminv1.ListJoinTokensResponse{NextPageToken: next}
	for _, j := range page {
		out.Tokens = append(out.Tokens, t.toWire(j))
	}
	return out, nil
}

// RevokeJoinToken makes an unused token admit nobody.
func (t Tokens) RevokeJoinToken(ctx context.Context, req *adminv1.RevokeJoinTokenRequest) (*adminv1.JoinToken, error) {
	found, err := t.find(req.Name)
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, found.ID)
	revoked, err := t.Store.RevokeJoinToken(ctx, t.Service.cfg.Now(), found.ID)
	if errors.Is(err, identity.ErrPrecondition) {
		if now, _ := t.find(found.ID); !now.UsedAt.IsZero() {
			err = fmt.Errorf("%w. %s", err, t.adviceForUsed(now))
		}
	}
	if err != nil {
		return nil, fmt.Errorf("revoking the join token: %w", err)
	}
	t.Service.cfg.Log.Info("join token revoked", "token", revoked.ID, "name", revoked.Name)
	return t.toWire(revoked), nil
}

func (t Tokens) adviceForUsed(j identity.JoinToken) string {
	if agent := t.toWire(j).Agent; agent != "" {
		return "To ban the agent that used it, run: `countersign agent ban " + shellword.Quote(agent) + "`"
	}
	return "To see which members have joined, run: `countersign cluster status`"
}

// find returns the token with an ID or a name. Names repeat when machines are rebuilt, so an unused token comes first.
func (t Tokens) find(name string) (none identity.JoinToken, _ error) {
	var named, unused []identity.JoinToken
	for after, more := "", true; more; more = after != "" {
		page, next, err := t.Store.JoinTokens(after, maxPage)
		if err != nil {
			return none, fmt.Errorf("listing join tokens: %w", err)
		}
		for _, j := range page {
			if j.ID == name {
				return j, nil
			}
			if j.Name != name || name == "" {
				continue
			}
			if named = append(named, j); j.Admits(j.Purpose, t.Service.cfg.Now()) == nil {
				unused = append(unused, j)
			}
		}
		after = next
	}
	if len(unused) > 0 {
		named = unused
	}
	switch len(named) {
	case 0: // the text may be a whole token, so it is not quoted
		return none, fmt.Errorf("%w: no join token has this ID or name. To list the tokens, run: `countersign token "+
			"list`",
			identity.ErrNotFound)
	case 1:
		return named[0], nil
	}
	var ids []string
	for _, j := range named[:min(len(named), 10)] {
		ids = append(ids, j.ID)
	}
	return none, fmt.Errorf("%w: %d join tokens have the name %s. Specify an ID instead, such as %s",
		identity.ErrInvalid, len(named), name, strings.Join(ids, " or "))
}

func (t Tokens) toWire(j identity.JoinToken) *adminv1.JoinToken {
	now := t.Service.cfg.Now()
	out := &adminv1.JoinToken{
		Replaces: j.Replaces,
		Id:       j.ID, Name: j.Name, Purpose: j.Purpose, State: "unused", Labels: j.Labels, KubeCluster: j.KubeCluster,
		KubeNode: j.KubeNode, ExpiresAt: api.TimeToWire(j.ExpiresAt), UsedAt: api.TimeToWire(j.UsedAt),
		RevokedAt: api.TimeToWire(j.RevokedAt),
	}
	switch {
	case !j.UsedAt.IsZero():
		out.State = "used"
	case !j.RevokedAt.IsZero():
		out.State = "revoked"
	case !now.Before(j.ExpiresAt):
		out.State = "expired"
	}
	if a, err := node.JoinAgent(t.Service.cfg.TrustDomain, j, now); err == nil { // else it is a member's
		out.Agent = a.ID
	}
	return out
}
