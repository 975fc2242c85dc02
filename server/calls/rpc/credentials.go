package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"

	"google.golang.org/grpc/credentials"

	"countersign.io/countersign/internal/network/peercred"
)

// handshaken is what gRPC gets in place of TLS: the Listener has done the handshake, under its own limits.
type handshaken struct{}

// ServerHandshake takes only what came through a Listener.
func (handshaken) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	done, ok := c.(*conn)
	if !ok {
		return nil, nil, fmt.Errorf("a connection of type %T did not come through the TLS listener. This is a bug in "+
			"the calling program", c)
	}
	who := done.caller
	who.address = c.RemoteAddr().String()
	return done, who, nil
}

// ClientHandshake is not for servers.
func (handshaken) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("server credentials cannot be used for a client handshake. This is a bug in the " +
		"calling program")
}

// Info names the protocol.
func (handshaken) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone returns the same: there is no state.
func (h handshaken) Clone() credentials.TransportCredentials { return h }

// OverrideServerName does nothing: there are no names.
func (handshaken) OverrideServerName(string) error { return nil }

// localPeer asks the kernel who is at the other end of a Unix socket. A user who is no operator may connect, so that
// its calls get a proper refusal.
type localPeer struct {
	handshaken
	operator func(uid uint32) bool
}

func rootOrSelf(uid uint32) bool { return uid == 0 || int(uid) == os.Geteuid() }

// ServerHandshake reads SO_PEERCRED, which names the user who connected, even if the socket was passed on since.
func (l localPeer) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	cred, err := peercred.Of(c)
	if err != nil {
		return nil, nil, err
	}
	who := Caller{uid: cred.Uid}
	if login, known := peercred.LoginUID(cred); known && login != cred.Uid {
		who.login = strconv.FormatUint(uint64(login), 10)
	}
	if l.operator(cred.Uid) {
		who.Kind = Local
	}
	return c, who, nil
}

// Clone returns the same.
func (l localPeer) Clone() credentials.TransportCredentials { return l }
