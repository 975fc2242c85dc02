package acmeaccounts

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// A nonce and an order exist only in the memory of the member that made them. A member that a balancer has chosen
// redeems the nonce there, and forwards a request for an order there. Neither call needs a leader.

const (
	redeemLimit  = 2 * time.Second
	forwardLimit = 15 * time.Second // enough for a challenge, and less than the port allows for a response
)

// link names a kept connection. Nonces have their own, so that slow forwarded requests cannot delay them.
type link struct {
	member string
	nonces bool
}

// Port is what the other members need of this member's port.
type Port interface {
	Serve(context.Context, *memberv1.ACMERequest) *memberv1.ACMEResponse
	// Redeem must return true at most once for a nonce, and only for one that this process has made.
	Redeem(nonce string) bool
}

// SetPort makes the port available to the other members.
func (s *Service) SetPort(p Port) { s.port.Store(&p) }

func (s *Service) ownPort() (Port, error) {
	if p := s.port.Load(); p != nil {
		return *p, nil
	}
	return nil, fmt.Errorf("%w: ACME is not enabled on this member", identity.ErrUnavailable)
}

// Forward serves a request that another member has received.
func (s *Service) Forward(ctx context.Context, req *memberv1.ACMERequest) (*memberv1.ACMEResponse, error) {
	p, err := s.ownPort()
	if err != nil {
		return nil, err
	}
	return p.Serve(ctx, req), nil
}

// Redeem uses up a nonce for a request that another member serves.
func (s *Service) Redeem(ctx context.Context, req *memberv1.RedeemRequest) (*memberv1.RedeemResponse, error) {
	p, err := s.ownPort()
	if err != nil {
		return nil, err
	}
	return &memberv1.RedeemResponse{Redeemed: p.Redeem(req.Nonce)}, nil
}

// Members returns the IDs of all members.
func (s *Service) Members() (ids []string) {
	for _, m := range s.cfg.Cluster.Members() {
		ids = append(ids, m.ID)
	}
	return ids
}

// ForwardTo calls Forward on another member.
func (s *Service) ForwardTo(ctx context.Context, member string,
	req *memberv1.ACMERequest) (res *memberv1.ACMEResponse, err error) {
	err = s.call(ctx, link{member, false}, forwardLimit, func(ctx context.Context, c memberv1.ACMEPeersClient) error {
		res, err = c.Forward(ctx, req)
		return err
	})
	return res, err
}

// RedeemAt calls Redeem on another member. The nonce of a member that does not answer is not redeemed.
func (s *Service) RedeemAt(ctx context.Context, member, nonce string) (redeemed bool) {
	_ = s.call(ctx, link{member, true}, redeemLimit, func(ctx context.Context, c memberv1.ACMEPeersClient) error {
		res, err := c.Redeem(ctx, &memberv1.RedeemRequest{Nonce: nonce})
		redeemed = res.GetRedeemed()
		return err
	})
	return redeemed
}

// call repeats a failed call on a new connection, because the kept one may be to an earlier process of that member, or
// made with a certificate that has expired. Nothing can happen twice, because each request has a nonce.
func (s *Service) call(ctx context.Context, to link, limit time.Duration,
	f func(context.Context, memberv1.ACMEPeersClient) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for range 2 {
		var conn *grpc.ClientConn
		if conn, err = s.connect(to); err != nil {
			break
		}
		// A slow call leaves the connection to the others. Its keepalive ends a dead one.
		err = f(ctx, memberv1.NewACMEPeersClient(conn))
		if err == nil || ctx.Err() != nil || status.Code(err) == codes.DeadlineExceeded {
			return err
		}
		s.drop(to, conn)
	}
	s.cfg.Log.Debug("a member did not answer a forwarded ACME request", "member", to.member, "error", err)
	return err
}

func (s *Service) connect(to link) (*grpc.ClientConn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if conn := s.conns[to]; conn != nil {
		return conn, nil
	}
	all := s.cfg.Cluster.Members()
	i := slices.IndexFunc(all, func(m peers.MemberStatus) bool { return m.ID == to.member })
	if i < 0 || s.conns == nil {
		return nil, identity.ErrUnavailable
	}
	conn, err := s.cfg.Dial(identity.Member{ID: to.member, Address: all[i].Address})
	if err == nil {
		s.conns[to] = conn
	}
	return conn, err
}

func (s *Service) drop(to link, conn *grpc.ClientConn) {
	s.mu.Lock()
	if s.conns[to] == conn {
		delete(s.conns, to)
	}
	s.mu.Unlock()
	conn.Close()
}

// Close closes the connections to the other members.
func (s *Service) Close() {
	s.mu.Lock()
	conns := s.conns
	s.conns = nil
	s.mu.Unlock()
	for _, conn := range conns {
		conn.Close()
	}
}
