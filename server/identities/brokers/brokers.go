// Package brokers tells agents whether the SVIDs of their Broker API's callers still count. An agent cannot decide
// that, because it knows no entries.
package brokers

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
)

// Config is what a Service needs. Every field is required.
type Config struct {
	RPC         *rpc.Server
	Credentials *authn.Checker
	Authorities func() []identity.Authority
	Now         func() time.Time
}

const (
	// pause lets one decision serve a burst of changes.
	pause = 250 * time.Millisecond
	// doubtPause is how long a member that could not tell waits before it tries again.
	doubtPause   = time.Second
	maxCertBytes = 16 << 10
)

// Service serves the Brokers API.
type Service struct {
	nodev1.UnsafeBrokersServer
	cfg      Config
	changed  retry.Broadcast
	stopping context.Context
	stop     context.CancelFunc
}

// New starts nothing.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg}
	s.stopping, s.stop = context.WithCancel(context.Background())
	return s
}

// Reconsider has every open stream judge its SVID again. It does not block.
func (s *Service) Reconsider() { s.changed.Notify() }

// Stop ends the streams, so that agents ask another member.
func (s *Service) Stop() { s.stop() }

// WatchBroker lasts until the agent hangs up or is no longer served, or the SVID is refused for good.
func (s *Service) WatchBroker(req *nodev1.WatchBrokerRequest,
	stream grpc.ServerStreamingServer[nodev1.BrokerVerdict]) error {
	p, err := s.principalOf(req)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	defer context.AfterFunc(s.stopping, cancel)()
	var sent *nodev1.BrokerVerdict
	for {
		changed := s.changed.Changed() // before the decision, so that no change is missed
		if _, err := s.cfg.RPC.Admit(ctx, authn.Agent); err != nil {
			return err
		}
		verdict := new(nodev1.BrokerVerdict)
		_, refusal := s.cfg.Credentials.Confirm(ctx, p, authn.Broker)
		if ctx.Err() != nil {
			return nil
		}
		if refusal != nil {
			verdict.Refusal = api.ErrorToWire(api.ToStatus(refusal))
		}
		if sent == nil || !proto.Equal(sent, verdict) {
			if err := stream.Send(verdict); err != nil {
				return err
			}
		}
		sent = verdict
		var again <-chan time.Time
		if errors.Is(refusal, identity.ErrUnavailable) {
			again = time.After(doubtPause)
		} else if refusal != nil {
			return nil
		}
		select {
		case <-changed:
		case <-again:
		case <-ctx.Done():
		}
		if !retry.Sleep(ctx, pause) {
			return nil
		}
	}
}

func (s *Service) principalOf(req *nodev1.WatchBrokerRequest) (authn.Principal, error) {
	errChain := fmt.Errorf("%w: the request must contain the broker's X.509-SVID and its issuer certificate",
		identity.ErrInvalid)
	var chain []*x509.Certificate
	for _, der := range [][]byte{req.GetLeaf(), req.GetIssuer()} {
		if len(der) > maxCertBytes {
			return authn.Principal{}, errChain
		}
		if c, err := x509.ParseCertificate(der); err == nil {
			chain = append(chain, c)
		}
	}
	if len(chain) == 0 {
		return authn.Principal{}, errChain
	}
	id, err := x509svid.IDFromCert(chain[0])
	if err != nil {
		return authn.Principal{}, errChain
	}
	return authn.FromCertificate(id, chain[0], authn.AuthorityOf(chain, s.cfg.Authorities(), s.cfg.Now())), nil
}
