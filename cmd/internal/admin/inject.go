package admin

import (
	"bytes"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/yamlfile"
	"countersign.io/countersign/mesh/inject"
)

// maxManifestBytes is more than other input files may have, because a rendered chart often holds large definitions.
const maxManifestBytes = 32 << 20

// injectCommand returns countersign inject. version is the tag of the default image.
func injectCommand(version string) *cobra.Command {
	var files []string
	var keyFile string
	var s inject.Settings
	cmd := &cobra.Command{
		Use: "inject -f FILE", Short: "Print manifests with the mesh's proxy added to their pods", Args: cobra.NoArgs,
		Long: `Print manifests with the mesh's proxy added to their pods, as the webhook adds it. The command works
offline.

It reads YAML documents or JSON, and changes Pod, Deployment, StatefulSet, DaemonSet, ReplicaSet, ReplicationController,
Job, CronJob and PodTemplate, also within a List. These objects lose their comments. Other documents pass unchanged.
Its output may be injected again, by this command or by the webhook: changed annotations and another image then take effect.
The proxy runs a pod's HTTP hooks for whoever knows their secret paths. These are random, unless --hook-key is given.
The namespace's label countersign.io/mesh still decides between permissive and strict (docs/access/mesh.md).`,
		Example: `  countersign inject -f app.yaml | kubectl apply -f -
  helm template shop ./chart | countersign inject -f - --image registry.example/countersign-agent:1.2.0`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(files) != 1 {
				return fmt.Errorf("%w: -f is required exactly once. Give a file, or - for standard input",
					identity.ErrInvalid)
			}
			if !config.IsImage(s.Image) {
				return fmt.Errorf("%w: --image %q is not a valid image name. Give the agent's image, such as "+
					"REGISTRY/countersign-agent:TAG",
					identity.ErrInvalid, s.Image)
			}
			if cmd.Flags().Changed("hook-key") {
				var err error
				if s.HookKey, err = readHookKey(keyFile); err != nil {
					return err
				}
			}
			name, data, err := readManifests(files[0], cmd.InOrStdin())
			if err != nil {
				return err
			}
			if err := yamlfile.CheckDensity(data); err != nil {
				return fmt.Errorf("%w: %s: %w", identity.ErrInvalid, name, err)
			}
			out, warnings, err := inject.Manifests(data, s)
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			for _, w := range warnings {
				warn(cmd, w)
			}
			_, err = cmd.OutOrStdout().Write(out)
			return err
		},
	}
	// A list, so that a second -f is refused instead of replacing the first.
	cmd.Flags().StringArrayVarP(&files, "file", "f", nil, "the manifests, - for standard input")
	cmd.Flags().StringVar(&s.Image, "image", "countersign.io/countersign-agent:"+version,
		"the proxy's image, which is the agent's")
	cmd.Flags().StringVar(&keyFile, "hook-key", "", "a `FILE` with a secret from which the hooks' paths are derived, "+
		"so that the output is reproducible")
	return cmd
}

func readHookKey(path string) ([]byte, error) {
	const least = 16
	key, err := input.Read(path)
	if err != nil {
		return nil, fmt.Errorf("%w: --hook-key: %w", identity.ErrInvalid, err)
	}
	if key = bytes.TrimSpace(key); len(key) < least {
		return nil, fmt.Errorf("%w: the key in --hook-key %s is too short (it needs at least %d random bytes). To "+
			"generate one, run: `openssl rand -hex 16`",
			identity.ErrInvalid, path, least)
	}
	return key, nil
}

func readManifests(path string, stdin io.Reader) (name string, data []byte, err error) {
	if path != "-" {
		if data, err = input.ReadFile(path, maxManifestBytes); os.IsNotExist(err) || os.IsPermission(err) {
			err = fmt.Errorf("%w: %w", identity.ErrInvalid, err)
		}
		return path, data, err
	}
	data, err = io.ReadAll(io.LimitReader(stdin, maxManifestBytes+1))
	if len(data) > maxManifestBytes {
		err = fmt.Errorf("%w: standard input is larger than %d bytes", identity.ErrInvalid, maxManifestBytes)
	}
	return "standard input", data, err
}
