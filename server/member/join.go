package member

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/checks/kubesettings"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

// openDataDir opens the member's data folder. With an empty folder the member first gets a cluster: f decides how, if
// it is not nil. Otherwise the member joins with its join token or, if it has none, waits for a grant to
// bootstrap a new cluster.
func (m *member) openDataDir(ctx context.Context, f *former) (*datadir.Dir, error) {
	if f != nil {
		f.guard.configPath = m.newCAGuard().configPath
	} else if m.c.JoinTokenFile == "" {
		if err := m.awaitFirstStart(ctx); err != nil {
			return nil, err
		}
	}

	hasWaited := false
	waiting := func(reason error) {
		hasWaited = hasWaited || reason != nil
		m.reportKEKWait(reason)
	}
	origin := func(ctx context.Context, d *datadir.Dir) (datadir.Origin, error) {
		switch {
		case f != nil:
			return f.form(ctx, d)
		case m.c.JoinTokenFile == "":
			return m.createCluster(ctx, hasWaited)
		}
		return m.joinByToken(ctx, d)
	}
	return datadir.Open(ctx, m.c, datadir.Options{Origin: origin, Unattended: f != nil, Waiting: waiting})
}

// errCannotBootstrap marks a fault in the configuration, which retrying cannot mend.
var errCannotBootstrap = errors.New("cannot create a new cluster")

// newCluster makes the keyring of a new cluster, unless the configuration is invalid. An existing cluster runs with
// such a configuration and reports itself as degraded.
func newCluster(c *config.Server) (datadir.Origin, error) {
	if err := errors.Join(kubesettings.Check(c), sealkey.CheckNewSchedule(c)); err != nil {
		return datadir.Origin{}, fmt.Errorf("%w: %w", errCannotBootstrap, err)
	}
	return newOrigin()
}

// newOrigin is newCluster without the checks of the configuration.
func newOrigin() (datadir.Origin, error) {
	keyring, err := seal.NewKeyring()
	return datadir.Origin{Keyring: keyring, Bootstrap: true}, err
}

func readJoinToken(ctx context.Context, c *config.Server) (node.Token, error) {
	raw, err := durable.ReadPrivate(ctx, c.JoinTokenFile, node.MaxTokenString+2)
	if err != nil {
		return node.Token{}, fmt.Errorf("reading join_token_file: %w", err)
	}
	defer clear(raw)
	text, err := textfile.Value(raw)
	if err != nil {
		return node.Token{}, fmt.Errorf("%w: reading join_token_file %s: %w", identity.ErrInvalid, c.JoinTokenFile, err)
	}
	t, err := node.ParseToken(string(text))
	if err != nil {
		return node.Token{}, fmt.Errorf("reading join_token_file %s: %w", c.JoinTokenFile, err)
	}
	if t.Purpose != identity.JoinServer {
		return node.Token{}, fmt.Errorf(
			"%w: the join token in %s is for an %s, not a member. To create a member token, run: `countersign token "+
				"create --server`",
			identity.ErrInvalid, c.JoinTokenFile, t.Purpose)
	}
	return t, nil
}

// joinByToken spends the token at the first member that answers.
func (m *member) joinByToken(ctx context.Context, d *datadir.Dir) (datadir.Origin, error) {
	c := m.c
	t, err := readJoinToken(ctx, c)
	if err != nil {
		return datadir.Origin{}, err
	}
	tlsConf, err := mtls.Pinned(t.Pin, d.TrustDomain)
	if err != nil {
		return datadir.Origin{}, err
	}
	verify := tlsConf.VerifyPeerCertificate
	tlsConf.VerifyPeerCertificate = func(raw [][]byte, chains [][]*x509.Certificate) error {
		if err := verify(raw, chains); err != nil {
			return fmt.Errorf("%w: %s", errWrongCluster, err.Error())
		}
		return nil
	}
	members := failover.Members{
		Addresses: t.Addresses, Dialer: &m.dialer, TLS: tlsConf, Timeout: joinTimeout,
		Explain: func(address string, err error) error {
			if errors.Is(err, errWrongCluster) {
				return fmt.Errorf("joining the cluster at %s: %w", address, err)
			}
			return fmt.Errorf("joining the cluster at %s: %w: %w", address, identity.ErrUnavailable, err)
		},
	}
	// Any other error is an answer: the token is spent, expired or wrong, and the other members would say the same.
	unanswered := func(err error) bool {
		return errors.Is(err, identity.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
	}
	var res *memberv1.JoinResponse
	err = members.Call(ctx, unanswered, func(conn *failover.Conn) (err error) {
		res, err = joinAt(ctx, conn, &memberv1.JoinRequest{
			Secret: t.Secret, Id: c.Name, Address: c.Advertise, Version: m.version, Level: m.highestLevel,
			Key: d.MemberKey.Public,
		})
		return err
	})
	if err != nil {
		return datadir.Origin{}, err
	}
	return acceptJoin(d, res)
}

// errWrongCluster means that the peer is not in the token's cluster. The secret was not sent to it.
var errWrongCluster = fmt.Errorf("%w: the server is not a member of the cluster that created the join token",
	identity.ErrUnauthenticated)

// joinTimeout is how long one member may take to answer a request to join.
const joinTimeout = 30 * time.Second

func joinAt(ctx context.Context, conn *failover.Conn, req *memberv1.JoinRequest) (*memberv1.JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	const maxAnswer = 256 << 20 // it has every authority that has not expired, also the revoked ones
	res, err := memberv1.NewMemberClient(conn).Join(ctx, req, grpc.MaxCallRecvMsgSize(maxAnswer))
	if err != nil {
		return nil, fmt.Errorf("joining the cluster at %s: %w", conn.Address, api.FromStatus(err))
	}
	return res, nil
}

func acceptJoin(d *datadir.Dir, res *memberv1.JoinResponse) (datadir.Origin, error) {
	defer clear(res.Keyring)
	if res.TrustDomain != d.TrustDomain.Name() {
		return datadir.Origin{}, fmt.Errorf("%w: the cluster's trust domain is %q, but trust_domain in this member's "+
			"configuration is %q",
			identity.ErrInvalid, res.TrustDomain, d.TrustDomain.Name())
	}
	var authorities []identity.Authority
	if err := json.Unmarshal(res.Authorities, &authorities); err != nil {
		return datadir.Origin{}, fmt.Errorf("%w: reading the cluster's authorities: %v", identity.ErrInvalid, err)
	}
	if err := d.SaveKnown(datadir.KnownFrom(authorities)); err != nil {
		return datadir.Origin{}, err
	}
	keyring, err := seal.ParseKeyring(res.Keyring)
	if err != nil {
		return datadir.Origin{}, fmt.Errorf("reading the cluster's keyring: %w", err)
	}
	return datadir.Origin{Keyring: keyring}, nil
}
