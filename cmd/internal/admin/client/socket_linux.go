package client

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/network/peercred"
)

// socketOptions makes a connection to the former admin socket verify who listens. The packaged agent may create files
// in that folder, so it could take the socket's name while the member is stopped.
func socketOptions(path string) []grpc.DialOption {
	if path != config.FormerAdminSocket {
		return nil
	}
	return []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, "unix", path)
		if err != nil {
			return nil, err
		}
		peer, err := peercred.Of(c)
		if err == nil {
			err = checkListener(path, peer.Uid)
		}
		if err != nil {
			c.Close()
			return nil, err
		}
		return c, nil
	})}
}

// checkListener refuses a user who listens in a shared folder, unless that is root, the caller or the folder's owner.
func checkListener(path string, uid uint32) error {
	var folder unix.Stat_t
	if err := unix.Stat(filepath.Dir(path), &folder); err != nil {
		return fmt.Errorf("checking the directory of %s: %w", path, err)
	}
	if folder.Mode&0o022 == 0 || uid == 0 || uid == folder.Uid || int64(uid) == int64(os.Geteuid()) {
		return nil
	}
	return fmt.Errorf("user %d listens on %s but does not own the socket's directory, so the process may be "+
		"impersonating the member. Find out which process it is, then restart the member", uid, path)
}
