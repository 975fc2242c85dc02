// Package controller runs the Kubernetes controller as its own process, for a cluster that the members are not in.
package controller

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync"

	"google.golang.org/grpc"
	"k8s.io/klog/v2"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/kubesettings"
	"countersign.io/countersign/server/member/control"
)

// Config holds the flags of countersign controller run.
type Config struct {
	Kubeconfig     string   // a path, or in-cluster
	Cluster        string   // the name under which the Kubernetes cluster is registered
	LeaseNamespace string   // empty: no leader election
	Mesh           string   // the webhook's settings as YAML or JSON; empty: no webhook
	SPIRE          string   // the section kubernetes.spire as YAML or JSON; empty: SPIRE's resources are not followed
	Subjects       []string // the common name templates and IP ranges that resources may ask for
	SecretSync     bool     // whether SecretSyncs are followed
	Version        string
	Log            *slog.Logger
}

// Run follows the cluster's resources until ctx ends. It reaches the members through conn.
func Run(ctx context.Context, conn grpc.ClientConnInterface, c Config) error {
	if err := identity.CheckAllowedSubjects(c.Subjects); err != nil {
		return fmt.Errorf("--subjects: %w", err)
	}
	if err := kubesettings.CheckNamespace("--leader-election", c.LeaseNamespace); err != nil {
		return err
	}
	var spire config.SPIRE
	if c.SPIRE != "" {
		var err error
		if spire, err = config.ParseSPIRE("--spire", []byte(c.SPIRE)); err != nil {
			return err
		}
	}
	rc, err := kube.RESTConfig(c.Kubeconfig)
	if err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	klog.SetSlogLogger(c.Log) // the Kubernetes client logs through klog
	stop, err := startWebhook(ctx, c.Mesh, c.Kubeconfig, c.LeaseNamespace, c.Log)
	if err != nil {
		return err
	}
	defer stop()
	return follow(ctx, conn, c, rc, spire)
}

// RunWebhook serves nothing but the webhook until ctx ends. Its Service is in namespace. It needs no member.
func RunWebhook(ctx context.Context, namespace string, c Config) error {
	if namespace == "" || c.Mesh == "" {
		return fmt.Errorf("%w: --namespace and --mesh must not be empty", identity.ErrInvalid)
	}
	if err := kubesettings.CheckNamespace("--namespace", namespace); err != nil {
		return err
	}
	if _, err := kube.RESTConfig(c.Kubeconfig); err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	klog.SetSlogLogger(c.Log)
	stop, err := startWebhook(ctx, c.Mesh, c.Kubeconfig, namespace, c.Log)
	if err != nil {
		return err
	}
	defer stop()
	<-ctx.Done()
	return nil
}

// startWebhook serves the webhook that settings describe, if they are not empty, until stop is called.
func startWebhook(ctx context.Context, settings, kubeconfig, namespace string, log *slog.Logger) (
	stop func(), err error) {
	if settings == "" {
		return func() {}, nil
	}
	if namespace == "" {
		return nil, fmt.Errorf("%w: --mesh needs --leader-election NAMESPACE, which is also used as the namespace of "+
			"the webhook's Service",
			identity.ErrInvalid)
	}
	k := config.Kubernetes{Kubeconfig: kubeconfig, Namespace: namespace}
	if k.Mesh, err = config.ParseMesh("--mesh", []byte(settings), namespace); err != nil {
		return nil, err
	}
	name, err := os.Hostname()
	if err != nil {
		return nil, fmt.Errorf("reading the hostname for the webhook's certificate: %w", err)
	}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { _ = control.NewWebhook(k, name, log).Run(ctx) }) // it logs its faults, and returns nil
	return func() { cancel(); running.Wait() }, nil
}
