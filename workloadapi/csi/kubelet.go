package csi

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
)

// rootOnly closes connections from any user but root. The sockets' modes already keep other users out; this guards
// against a wrong mode or folder.
type rootOnly struct {
	net.Listener
	caller func(net.Conn) (uint32, error)
	log    *slog.Logger
}

func (l *rootOnly) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		uid, err := l.caller(c)
		if err == nil && uid == 0 {
			return c, nil
		}
		l.log.Warn("refused a caller of the CSI driver that is not root",
			"socket", l.Addr().String(), "uid", uid, "error", err)
		c.Close()
	}
}

// peerUID asks the kernel who connected.
func peerUID(c net.Conn) (uint32, error) {
	cred, err := peercred.Of(c)
	return cred.Uid, err
}

// server returns a gRPC server that never logs requests, because they hold tokens.
func (d *Driver) server() *grpc.Server {
	return grpc.NewServer(
		grpc.MaxRecvMsgSize(maxRequestBytes),
		grpc.MaxConcurrentStreams(256),
		grpc.ConnectionTimeout(10*time.Second),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo,
			handler grpc.UnaryHandler) (any, error) {
			resp, err := handler(ctx, req)
			if err != nil {
				return nil, toStatus(err)
			}
			return resp, nil
		}),
	)
}

// toStatus maps an error to a CSI status. The kubelet shows its text as an event of the pod.
func toStatus(err error) error {
	var code codes.Code
	switch {
	case errors.Is(err, identity.ErrInvalid):
		code = codes.InvalidArgument
	case errors.Is(err, identity.ErrUnauthenticated):
		code = codes.Unauthenticated
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrNotFound):
		code = codes.PermissionDenied
	case errors.Is(err, identity.ErrExists):
		code = codes.AlreadyExists
	case errors.Is(err, identity.ErrExhausted):
		code = codes.ResourceExhausted
	case errors.Is(err, identity.ErrUnavailable):
		code = codes.Unavailable
	default:
		if s, ok := status.FromError(err); ok {
			return s.Err()
		}
		code = codes.Internal
	}
	return status.Error(code, err.Error())
}

// GetInfo tells the kubelet what the driver is, and where.
func (d *Driver) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{
		Type: registration.CSIPlugin, Name: Name, Endpoint: d.cfg.Socket, SupportedVersions: []string{staticVersion},
	}, nil
}

// NotifyRegistrationStatus receives the result of the driver's registration from the kubelet.
func (d *Driver) NotifyRegistrationStatus(_ context.Context,
	r *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.registrationErr = d.registrationResult(Name, r)
	return &registration.RegistrationStatusResponse{}, nil
}

func (d *Driver) registrationResult(name string, r *registration.RegistrationStatus) error {
	if !r.GetPluginRegistered() {
		d.log.Error("the kubelet did not register the CSI driver", "driver", name, "error", quote(r.GetError()))
		return fmt.Errorf("%w: the kubelet did not register the CSI driver: %s",
			identity.ErrUnavailable, quote(r.GetError()))
	}
	d.log.Info("the kubelet has registered the CSI driver", "driver", name)
	return nil
}
