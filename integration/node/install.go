package node

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// SealKey is the key in the Secret countersign-seal of every Installation.
const SealKey = "5ea1000000000000000000000000000000000000000000000000000000005ea1"

const sealSecret = `---
apiVersion: v1
kind: Secret
metadata: {name: countersign-seal, namespace: countersign}
stringData: {key: "` + SealKey + `"}
`

// Installation is Countersign on a node, by its chart.
type Installation struct {
	Countersign string // a program of this machine's, which renders the chart
	Programs    string // folder of the static programs countersign and countersign-agent
	TrustDomain string
	Members     int
	Set         []string // more values, as for countersign install kube
	ValuesFile  string   // empty: none
}

// Install makes images of the programs, applies what countersign install kube prints, and waits until the members and
// the agents are ready.
func (n *Node) Install(ctx context.Context, i Installation) error {
	for _, host := range n.All() {
		if err := host.Build(ctx, i.Images()...); err != nil {
			return err
		}
	}
	storage := func(ctx context.Context) error { return n.Volumes(ctx, i.Members) }
	if len(n.workers) > 0 {
		storage = n.DefaultStorageClass // so that the members can spread over the nodes
	}
	if err := storage(ctx); err != nil {
		return err
	}
	manifest, err := i.Render(ctx)
	if err != nil {
		return err
	}
	if err := n.Apply(ctx, manifest); err != nil {
		return err
	}
	if _, err := n.WaitReady(ctx, "countersign", "app.kubernetes.io/name=countersign", i.Members); err != nil {
		return err
	}
	_, err = n.WaitReady(ctx, "countersign", "app.kubernetes.io/name=countersign-agent", len(n.All()))
	return err
}

// Images returns the images that the installation asks for.
func (i Installation) Images() []Image {
	image := func(name, user string) Image {
		return Image{
			Name: "node.test/" + name + ":it", Programs: []string{filepath.Join(i.Programs, name)},
			Entrypoint: []string{"/" + name}, User: user,
		}
	}
	return []Image{image("countersign", "65532:65532"), image("countersign-agent", "")}
}

// Render returns the manifest that Install applies, with more arguments of countersign install kube. If it has
// members, it also has the Secret that an admin would create for them.
func (i Installation) Render(ctx context.Context, more ...string) (string, error) {
	args := []string{"install", "kube", "--trust-domain", i.TrustDomain}
	for _, set := range append([]string{
		"image.registry=node.test", "image.tag=it", fmt.Sprint("members.replicas=", i.Members),
		"members.antiAffinity=preferred", "seal.keySecret=countersign-seal",
	}, i.Set...) {
		args = append(args, "--set", set)
	}
	if i.ValuesFile != "" {
		args = append(args, "-f", i.ValuesFile)
	}
	args = append(args, more...)
	var errs strings.Builder
	cmd := exec.CommandContext(ctx, i.Countersign, args...)
	cmd.Stderr = &errs
	manifest, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("countersign %s: %w: %s", strings.Join(args, " "), err, errs.String())
	}
	if strings.Contains(string(manifest), "\nkind: StatefulSet\n") {
		return string(manifest) + sealSecret, nil
	}
	return string(manifest), nil
}
