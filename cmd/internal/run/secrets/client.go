// Package secrets is the client of an agent's secrets, for countersign-agent secret, transit and exec.
package secrets

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// Client calls an agent. Its calls need a context from Header.
type Client struct {
	secretv1.SecretsClient
	conn *grpc.ClientConn
	uses []*secretv1.Use // what the caller of Follow needs of each version

	callsHold bool // see held.go
}

// Dial takes unix:///PATH or tcp://IP:PORT. It connects at the first call.
func Dial(endpoint string) (*Client, error) {
	if u, err := url.Parse(endpoint); err == nil && u.Scheme == "tcp" {
		endpoint = "passthrough:///" + u.Host
	}
	reconnect := backoff.DefaultConfig
	reconnect.BaseDelay, reconnect.MaxDelay = 100*time.Millisecond, 2*time.Second
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 10 * time.Second}))
	if err != nil {
		return nil, fmt.Errorf("connecting to %s: %w", endpoint, err)
	}
	return &Client{SecretsClient: secretv1.NewSecretsClient(conn), conn: conn}, nil
}

// Conn returns the connection, for the agent's other services.
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }

// Close ends all calls.
func (c *Client) Close() error { return c.conn.Close() }

// Header adds the Workload API's security header.
func Header(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")
}

// Explain turns the error of a call into one that wraps a sentinel.
func Explain(err error) error {
	switch api.Code(err) {
	case codes.Unimplemented:
		return fmt.Errorf("%w: the agent is too old to support secrets. Upgrade the agent", identity.ErrPrecondition)
	case codes.DeadlineExceeded:
		return fmt.Errorf("%w: the request timed out", identity.ErrUnavailable)
	}
	return api.FromStatus(err)
}

// Follow watches names across restarts of the agent, until ctx ends. It passes on each state, and the error that ends a
// stream as the state of every name. It returns an error that no retry can cure.
//
// It names its database logins to each new stream, and so keeps them. With ownLogins they are made for it alone.
func (c *Client) Follow(ctx context.Context, names []string, ownLogins bool, send func(secrets.State)) error {
	var held receipts
	request := func() *secretv1.WatchRequest {
		return &secretv1.WatchRequest{Names: names, OwnLogins: ownLogins, Receipts: held.current(), Uses: c.uses}
	}
	return c.follow(ctx, request, held.track(send))
}

func (c *Client) follow(ctx context.Context, request func() *secretv1.WatchRequest,
	send func(secrets.State)) (fatal error) {
	logins := map[string]*secretv1.Secret{}
	pause := retry.Backoff{Min: 100 * time.Millisecond, Max: 5 * time.Second}
	streams := task.Task{Name: "follow secrets", Backoff: pause, Jitter: true} // the caller logs what send gets
	streams.Run(ctx, func(ctx context.Context, healthy func()) error {
		// A stream may fail right after its first message, so only one that lasts resets the backoff.
		defer time.AfterFunc(pause.Max, healthy).Stop()
		req := request()
		err := c.watch(ctx, req, logins, send)
		if ctx.Err() != nil {
			return err
		}
		if errors.Is(err, identity.ErrInvalid) {
			fatal = err
			return task.ErrFinished
		}
		for _, name := range req.Names {
			send(secrets.State{Name: name, Err: err})
		}
		return err
	})
	return fatal
}

// watch follows one stream, and keeps logins up to date.
func (c *Client) watch(ctx context.Context, req *secretv1.WatchRequest, logins map[string]*secretv1.Secret,
	send func(secrets.State)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	req.Have, req.CallsHold, req.MergesCa = map[string]string{}, c.callsHold, true
	for name, login := range logins {
		req.Have[name] = login.Id
	}
	stream, err := c.Watch(Header(ctx), req)
	for err == nil {
		var u *secretv1.Update
		if u, err = stream.Recv(); err != nil {
			break
		}
		st := secrets.State{Name: u.Name, Secret: u.Secret, Until: api.TimeFromWire(u.IdentityEndsAt)}
		switch {
		case u.Withdrawn != nil:
			if st.Secret, st.Err = nil, api.ErrorFromWire(u.Withdrawn); !secrets.Passing(st.Err) {
				delete(logins, u.Name)
			}
		case u.Unchanged:
			if st.Secret = logins[u.Name]; st.Secret == nil || st.Secret.Id != u.Secret.GetId() {
				return fmt.Errorf("%w: the agent's update did not include the database credentials. They are "+
					"requested again automatically", identity.ErrUnavailable)
			}
			selector, _ := secrets.ParseSelector(u.Name) // the agent has accepted it
			u.Secret.Value = selector.WithCA(st.Secret.Value, u.Secret.Ca)
			st.Secret, logins[u.Name] = u.Secret, u.Secret // it may have been extended
		case u.Secret != nil && strings.HasPrefix(u.Name, secret.DatabasePrefix):
			logins[u.Name] = u.Secret
		}
		send(st)
	}
	if err = Explain(err); api.Code(err) == codes.Internal { // a broken stream is no decision
		return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return err
}
