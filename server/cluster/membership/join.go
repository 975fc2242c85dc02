package membership

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

// Join admits a member by a server token, or by the token of a pod in the members' StatefulSet. It returns the sealed
// authorities and the keyring that opens them. The token is the only credential, so it is worth the whole trust domain:
// a server token until it is used or expires, a pod's token until the member of that name votes or the pod is gone.
func (s *Service) Join(ctx context.Context, req *memberv1.JoinRequest) (*memberv1.JoinResponse, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	if req.PodToken != "" && req.Secret != "" {
		return nil, fmt.Errorf("%w: the join request has both a join token and a pod's service account token. Send "+
			"only one", identity.ErrInvalid)
	}
	if req.PodToken == "" {
		if err := node.CheckSecret(req.Secret); err != nil {
			return nil, err
		}
	}
	if _, err := identity.MemberID(s.cfg.TrustDomain, req.Id); err != nil {
		return nil, fmt.Errorf("%w: member name %q cannot be used in a SPIFFE ID: %v", identity.ErrInvalid, req.Id, err)
	}
	if err := checkAddress(req.Address); err != nil {
		return nil, err
	}
	if len(req.Key) > 0 {
		if _, err := identity.ParseLastingKey(req.Key); err != nil {
			return nil, err
		}
	}
	if len(req.Version) > rpc.MaxVersion {
		return nil, fmt.Errorf("%w: the version string is too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(req.Version), rpc.MaxVersion)
	}
	pod, err := s.admit(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("admitting member %q: %w", req.Id, err)
	}
	if err := s.registerMember(ctx, identity.Member{ID: req.Id, Address: req.Address, Key: req.Key}); err != nil {
		return nil, err
	}
	// Record before handing out the keyring.
	if err := s.cfg.RPC.Record(ctx, joinEvent(req, pod, audit.OK)); err != nil {
		return nil, err
	}
	authorities, err := json.Marshal(s.cfg.State.Authorities())
	if err != nil {
		return nil, fmt.Errorf("encoding the authorities: %w", err)
	}
	keyring, err := s.cfg.Sealing.Keyring()
	if err != nil {
		return nil, fmt.Errorf("reading the keyring: %w", err)
	}
	rpc.WipeAfter(ctx, keyring)
	resp := &memberv1.JoinResponse{TrustDomain: s.cfg.TrustDomain.Name(), Keyring: keyring, Authorities: authorities}
	for _, m := range s.cfg.State.Members() {
		resp.Members = append(resp.Members, &memberv1.Peer{Id: m.ID, Address: m.Address})
	}
	s.cfg.Log.Info("member joined", "member", req.Id, "address", req.Address, "version", req.Version)
	return resp, nil
}

// admit checks the token, adds the member, and spends the token last, so that a change of leader does not waste it.
// That is safe because the newcomer can do nothing without the keyring. If spending fails, the added member never votes
// and is removed again. pod is set if a pod's token was shown.
func (s *Service) admit(ctx context.Context, req *memberv1.JoinRequest) (pod *kube.Claims, err error) {
	// The token may have been made, or used, at another member a moment ago.
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return nil, err
	}
	hash := node.HashSecret(req.Secret)
	use := func() error {
		_, err := s.cfg.State.UseJoinToken(ctx, s.cfg.Now(), hash, identity.JoinServer)
		return err
	}
	spent := false
	if req.PodToken != "" {
		if pod, err = s.cfg.Home.VerifyPod(ctx, []byte(req.PodToken), req.Id); err != nil {
			return nil, err
		}
		spent = true // a pod's token is not spent: it is valid for this name until that member votes
	} else if t, ok := s.cfg.State.JoinToken(hash); !ok {
		return nil, access.ErrNoToken
	} else if t.Admits(identity.JoinServer, s.cfg.Now()) != nil {
		if err := use(); err != nil { // the state's error says what is wrong with the token
			return nil, err
		}
		spent = true
	}
	if err := s.checkLevel(req); err != nil {
		return nil, err
	}
	// Check names only now, so that strangers do not learn them. A voter has made promises that a newcomer with an
	// empty log does not know, so its name cannot be reused. A non-voter never came up and may try again.
	there := false
	for _, m := range s.cfg.Cluster.Members() {
		if m.ID == req.Id && (m.Voter || m.Address != req.Address) && pod != nil {
			return nil, fmt.Errorf("%w: a member with this name exists at %s, but this pod's volume is empty. "+
				"Reattach the old volume. If it is permanently lost, remove the member so that the pod can rejoin: "+
				"`countersign cluster remove %s`",
				identity.ErrExists, m.Address, req.Id)
		}
		if m.ID == req.Id && (m.Voter || m.Address != req.Address) {
			return nil, fmt.Errorf(
				"%w: a member with this name exists at %s. Choose another name. Only if the new member replaces the "+
					"existing one, remove that member first: `countersign cluster remove %s`",
				identity.ErrExists, m.Address, shellword.Quote(req.Id))
		}
		there = there || m.ID == req.Id
	}
	if err := s.cfg.RPC.Record(ctx, joinEvent(req, pod, audit.Attempted)); err != nil {
		return nil, err
	}
	if err := s.cfg.Cluster.AddMember(ctx, req.Id, req.Address); err != nil {
		return nil, explainFailedAdd(err, req, s.cfg.Cluster.Members())
	}
	if !spent {
		err = use()
	}
	if err == nil { // the level may have been raised since: see RaiseLevel
		err = s.checkLevel(req)
	}
	// Undo the admission after a lost race for the token. A write with an unknown outcome may have succeeded.
	if err != nil && !there && !errors.Is(err, identity.ErrUnavailable) && ctx.Err() == nil {
		if rerr := s.cfg.Cluster.RemoveMember(ctx, req.Id); rerr != nil {
			s.cfg.Log.Warn("a member failed to join, but is still listed in the cluster; remove it with countersign "+
				"cluster remove NAME",
				"member", req.Id, "error", rerr)
		}
	}
	return pod, err
}

// explainFailedAdd names the member that has the newcomer's address, as when a machine was rebuilt under another name.
// Trying again cannot help until that member is removed.
func explainFailedAdd(err error, req *memberv1.JoinRequest, members []peers.MemberStatus) error {
	for _, m := range members {
		if errors.Is(err, identity.ErrPrecondition) && m.Address == req.Address && m.ID != req.Id {
			return fmt.Errorf("%w: the address %s belongs to member %q. Advertise another address. Only if the new "+
				"member replaces that one, remove it first: `countersign cluster remove %s`",
				identity.ErrPrecondition, m.Address, m.ID, shellword.Quote(m.ID))
		}
	}
	return fmt.Errorf("%w; try again with the same token", err)
}

func joinEvent(req *memberv1.JoinRequest, pod *kube.Claims, outcome audit.Outcome) audit.Event {
	e := audit.Event{
		Action: audit.JoinMember, Outcome: outcome, Subjects: []string{req.Id},
		Details: audit.Details{
			{Key: "address", Value: req.Address}, {Key: "version", Value: rpc.ShortText(req.Version)},
		},
	}
	if pod != nil {
		e.Details = append(e.Details, audit.Detail{Key: "pod", Value: pod.Namespace + "/" + pod.PodName},
			audit.Detail{Key: "pod_uid", Value: pod.PodUID},
			audit.Detail{Key: "account", Value: pod.ServiceAccount},
			audit.Detail{Key: "kube_node", Value: pod.Cluster + "/" + pod.NodeName})
	}
	return e
}

// checkLevel refuses a version that could not read the log.
func (s *Service) checkLevel(req *memberv1.JoinRequest) error {
	if level := s.cfg.State.Level(); max(req.Level, 1) < level {
		return fmt.Errorf("%w: the new member is too old. The cluster is at feature level %d, but version %q only "+
			"supports level %d. Install the version that the other members run (%s), and start the member again",
			identity.ErrPrecondition, level, rpc.ShortText(req.Version), max(req.Level, 1), s.cfg.Version)
	}
	return nil
}

func checkAddress(a string) error {
	host, port, err := net.SplitHostPort(a)
	if err != nil || host == "" || port == "" || port == "0" || len(a) > 261 {
		return fmt.Errorf("%w: the new member's address %q is invalid. It must be a host:port that other members and "+
			"agents can reach",
			identity.ErrInvalid, a)
	}
	if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() {
		return fmt.Errorf("%w: address %q is a wildcard address. Set advertise to an address that other members can "+
			"reach", identity.ErrInvalid, a)
	}
	return nil
}
