package kms

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"sync"

	"google.golang.org/grpc"
	kmsv2 "k8s.io/kms/apis/v2"

	"countersign.io/countersign/cmd/internal/run/secrets"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
)

// maxRequest has room for the 32 KiB of annotations that the API server may pass on from another provider.
const maxRequest = 64 << 10

// Config is what a provider needs. Only ClusterCAs is optional.
type Config struct {
	Key        string   // the transit key's name
	Socket     string   // the path to listen at
	Agent      string   // the Workload API's endpoint
	ClusterCAs [][]byte // from ReadClusterCAs
	Log        *slog.Logger
}

// ReadClusterCAs returns the hashes by which members recognize the cluster whose CA certificates are in a file. If
// optional is set, it returns none for a file that is missing or closed to this user.
func ReadClusterCAs(path string, optional bool) (hashes [][]byte, _ error) {
	raw, err := input.ReadFile(path, input.MaxBytes)
	if optional && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission)) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("%w: --cluster-ca: %v", identity.ErrInvalid, err)
	}
	certs, err := certfile.Parse(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: --cluster-ca %s: %v", identity.ErrInvalid, path, err)
	}
	for _, c := range certs {
		if c.IsCA {
			sum := sha256.Sum256(c.RawSubjectPublicKeyInfo)
			hashes = append(hashes, sum[:])
		}
	}
	if len(hashes) == 0 { // the API server's own certificate would pass for another cluster
		return nil, fmt.Errorf("%w: --cluster-ca %s has no CA certificate. Give the cluster's CA certificate, as "+
			"used in kubeconfig files",
			identity.ErrInvalid, path)
	}
	return hashes, nil
}

// Run serves until ctx ends. It listens before it has reached the agent, so the parts can start in any order.
func Run(ctx context.Context, c Config) error {
	agent, err := secrets.Dial(c.Agent)
	if err != nil {
		return err
	}
	defer agent.Close()
	l, err := listen(c.Socket)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	p := &provider{agent: agent, key: c.Key, clusterCAs: c.ClusterCAs, log: c.Log, life: ctx}
	server := grpc.NewServer(grpc.MaxRecvMsgSize(maxRequest), grpc.WaitForHandlers(true))
	kmsv2.RegisterKeyManagementServiceServer(server, p)
	defer server.Stop()

	c.Log.Info("KMS provider started", "key", c.Key, "socket", c.Socket, "agent", c.Agent)
	var probing sync.WaitGroup
	probing.Go(p.probeUntilAnswered)
	err = serve(ctx, server, l, c)
	cancel()
	probing.Wait()
	return err
}
