//go:build !nocontroller

package control

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/config"
	"countersign.io/countersign/controller"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/server/checks/kubesettings"
)

type (
	secretSource         = controller.SecretSource
	podCertificateSigner = controller.PodCertificateSigner
)

func (c Config) controllerConfig(report func(string, error)) (controller.Config, error) {
	k := c.Kubernetes
	rc, err := kube.RESTConfig(k.Kubeconfig)
	if err != nil {
		return controller.Config{}, err
	}
	return controller.Config{
		REST: rc, TrustDomain: c.TrustDomain, Cluster: k.Cluster, Watch: c.State.Watch, Log: c.Log, Report: report,
	}, nil
}

func (c Config) publishBundle(ctx context.Context, report func(string, error)) error {
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	k := c.Kubernetes
	cfg.Bundle = controller.BundleConfig{
		Current: c.State.Bundle, Data: c.bundleData, Roots: kube.BundlePEM, Namespace: k.Namespace,
		ClusterTrustBundle: k.Bundle.ClusterTrustBundle != config.BundleOff, WorkloadRoots: kube.WorkloadsPEM,
		WroteConfigMap: c.Mounts.WroteConfigMap, WroteTrustBundle: c.Mounts.WroteTrustBundle,
	}
	if k.Bundle.ConfigMap != config.BundleOff {
		cfg.Bundle.ConfigMap = k.Bundle.ConfigMap
	}
	return controller.Run(ctx, cfg)
}

func (c Config) publishBundleElsewhere(ctx context.Context, report func(string, error)) error {
	c.Mounts.ForgetOtherNamespaces()
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	k := c.Kubernetes
	cfg.Bundle = controller.BundleConfig{
		Current: c.State.Bundle, Data: c.bundleData, Roots: kube.BundlePEM, ConfigMap: k.Bundle.ConfigMap,
		Namespace: k.Namespace, OthersOnly: true, WroteConfigMap: c.Mounts.WroteConfigMap,
	}
	if cfg.Bundle.Namespaces, err = kubesettings.Namespaces(k.Bundle.Namespaces); err != nil {
		return err
	}
	return controller.Run(ctx, cfg)
}

func (c Config) followResources(ctx context.Context, report func(string, error)) error {
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	cfg.Resources, cfg.Subjects = true, c.Kubernetes.Subjects
	if cfg.Definitions, err = deploy.Definitions(); err != nil {
		return err
	}
	return c.runAsAdmin(ctx, cfg)
}

func (c Config) followSPIRE(ctx context.Context, report func(string, error)) error {
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	cfg.SPIRE = SPIREConfig(c.Kubernetes.SPIRE)
	return c.runAsAdmin(ctx, cfg)
}

// SPIREConfig converts the settings for the controller. It returns nil if they are not enabled.
func SPIREConfig(s config.SPIRE) *controller.SPIREConfig {
	if !s.Enabled {
		return nil
	}
	return &controller.SPIREConfig{
		ClassName: s.ClassName, WatchClassless: s.WatchClassless, ClusterName: s.ClusterName,
		ClusterDomain: s.ClusterDomain, IgnoreNamespaces: s.IgnoreNamespaces, Parents: s.Parents,
		IgnoreAgentAccount: s.IgnoreAgentAccount,
	}
}

// runAsAdmin runs a controller that makes changes through this member's admin socket. It does so only while the
// resources are those of the cluster that the settings name.
func (c Config) runAsAdmin(ctx context.Context, cfg controller.Config) error {
	conn, err := grpc.NewClient("unix:"+c.AdminSocket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return fmt.Errorf("connecting to unix:%s: %w", c.AdminSocket, err)
	}
	defer conn.Close()
	cfg.ParseBundle = federation.Parse
	cfg.Admin = localAdmin{adminv1.NewAdminClient(conn), c.State, c.KubeStates}
	cfg.Preview = adminv1.NewPreviewClient(conn)
	cfg.Federation = localFederations{adminv1.NewFederationClient(conn), c.Federations}
	cfg.Intentions = localIntentions{adminv1.NewIntentionsClient(conn), c.Rules}
	return c.runUnlessMoved(ctx, cfg.Report, func(ctx context.Context) error { return controller.Run(ctx, cfg) })
}

func (c Config) followSecretSyncs(ctx context.Context, report func(string, error)) error {
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	cfg.Secrets = c.Secrets
	if cfg.Definitions, err = deploy.Definitions(); err != nil {
		return err
	}
	return controller.Run(ctx, cfg)
}

func (c Config) signPodCertificates(ctx context.Context, report func(string, error)) error {
	cfg, err := c.controllerConfig(report)
	if err != nil {
		return err
	}
	return controller.SignPodCertificates(ctx, cfg, c.Signer)
}
