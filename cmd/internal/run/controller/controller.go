// Package controller runs the Kubernetes controller as its own process, for a cluster that the members are not in.
package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"k8s.io/klog/v2"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/controller"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/kubesettings"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/member/control"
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
	definitions, err := deploy.Definitions()
	if err != nil {
		return err
	}
	cfg := controller.Config{
		REST: rc, Cluster: c.Cluster, Resources: true, Definitions: definitions, ParseBundle: federation.Parse,
		LeaderElection: c.LeaseNamespace,
		Subjects:       c.Subjects,
		SPIRE:          control.SPIREConfig(spire),
		Admin:          adminv1.NewAdminClient(conn),
		Federation:     adminv1.NewFederationClient(conn),
		Intentions:     adminv1.NewIntentionsClient(conn),
		Log:            c.Log,
	}
	if c.SecretSync {
		cfg.Secrets = remoteSecrets{adminv1.NewSecretSyncsClient(conn), func(ctx context.Context) error {
			_, err := fetchTrustDomain(ctx, cfg.Admin)
			return err
		}}
	}
	return startController(ctx, c.Version, cfg, func(ctx context.Context, k identity.KubeCluster) error {
		return kube.CheckSame(ctx, c.Kubeconfig, k)
	}, controller.Run)
}

// startController learns the trust domain, checks that the API server is the one registered under the cluster's name,
// and runs the controller.
func startController(ctx context.Context, version string, cfg controller.Config,
	check func(context.Context, identity.KubeCluster) error, run func(context.Context, controller.Config) error) error {
	err := untilReached(ctx, cfg.Log,
		"cannot reach any member. Check that --member names running members, and that an agent runs on this machine",
		func() (err error) {
			cfg.TrustDomain, err = fetchTrustDomain(ctx, cfg.Admin)
			return err
		})
	if err == nil {
		err = untilReached(ctx, cfg.Log, "cannot verify that this API server belongs to the Kubernetes cluster that "+
			"--cluster names",
			func() error {
				return checkRegistered(ctx, cfg.Admin, cfg.Cluster, check)
			})
	}
	if ctx.Err() != nil {
		return nil // the process was interrupted
	}
	if err != nil {
		return err
	}
	cfg.Log.Info("controller started", "kube_cluster", cfg.Cluster, "trust_domain", cfg.TrustDomain.Name(),
		"version", version)
	err = untilReached(ctx, cfg.Log, "cannot reach the Kubernetes API server", func() error { return run(ctx, cfg) })
	if ctx.Err() != nil && errors.Is(err, identity.ErrUnavailable) {
		return nil
	}
	return err
}

// untilReached retries f while it fails with ErrUnavailable, because this process may start before the members, the
// agent or the API server. It logs the error whenever that changes.
func untilReached(ctx context.Context, log *slog.Logger, lacking string, f func() error) error {
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	start := task.Task{
		Name: "start the controller", Log: log, Message: lacking + "; trying again",
		Backoff: retry.Backoff{Min: controlRetryFirst, Max: controlRetryMost},
	}
	var err error
	start.Retry(ctx, func(ctx context.Context) error {
		err = f()
		if err != nil && !errors.Is(err, identity.ErrUnavailable) {
			giveUp()
		}
		return cmp.Or(err, ctx.Err())
	})
	return err
}

func fetchTrustDomain(ctx context.Context, c adminv1.AdminClient) (spiffeid.TrustDomain, error) {
	st, err := c.Status(ctx, &adminv1.Empty{})
	if err != nil {
		return spiffeid.TrustDomain{}, fmt.Errorf("asking a member: %w", api.FromStatus(err))
	}
	td, err := spiffeid.TrustDomainFromString(st.TrustDomain)
	if err != nil {
		return td, fmt.Errorf("%w: the member reported an invalid trust domain: %v", identity.ErrInvalid, err)
	}
	return td, nil
}

// withReportedIssuer adds the issuer that the cluster's API server reports to the members. It may have changed since
// the registration.
func withReportedIssuer(k *identity.KubeCluster, states []*adminv1.KubeClusterStatus) *identity.KubeCluster {
	for _, st := range states {
		if st.Name == k.Name && st.Issuer != "" && !slices.Contains(k.Issuers(), st.Issuer) {
			k.OtherIssuers = append(slices.Clone(k.OtherIssuers), st.Issuer)
		}
	}
	return k
}

// checkRegistered checks that a kube cluster is registered under the name, and that the API server belongs to it. Under
// another cluster's name, resources in this cluster would give identities to pods in that one.
func checkRegistered(ctx context.Context, c adminv1.AdminClient, name string,
	check func(context.Context, identity.KubeCluster) error) error {
	var names []string
	for page := (&adminv1.ListRequest{Status: true}); ; {
		res, err := c.ListKubeClusters(ctx, page)
		if err != nil {
			return fmt.Errorf("listing the Kubernetes clusters: %w", api.FromStatus(err))
		}
		for _, k := range res.KubeClusters {
			if names = append(names, k.Name); k.Name == name {
				if err := check(ctx, *withReportedIssuer(api.KubeClusterFromWire(k), res.Statuses)); err != nil {
					return fmt.Errorf("--cluster %s: %w", name, err)
				}
				return nil
			}
		}
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			break
		}
	}
	slices.Sort(names)
	return fmt.Errorf("%w: no Kubernetes cluster named %q is registered (registered clusters: %s). Correct "+
		"--cluster, or register the cluster first with \"countersign kube add %s\"",
		identity.ErrNotFound, name, strings.Join(names, ", "), name)
}

// These bound the backoff of a controller that cannot start. The API server may be down for a long time.
const (
	controlRetryFirst = time.Second
	controlRetryMost  = time.Minute
)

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
	done := make(chan error, 1)
	go func() { done <- control.NewWebhook(k, name, log).Run(ctx) }()
	return func() { cancel(); <-done }, nil
}
