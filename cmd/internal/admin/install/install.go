// Package install checks the input and the output of the chart for countersign install kube.
package install

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/kubesettings"
)

// Check parses the rendered configurations as the pods will. The chart cannot validate members.config and
// agent.config, so a mistake would otherwise show only when a pod fails to start.
func Check(objects []byte) error {
	dec := yaml.NewDecoder(bytes.NewReader(objects))
	for {
		var o struct {
			Kind string            `yaml:"kind"`
			Data map[string]string `yaml:"data"`
		}
		err := dec.Decode(&o)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("%w: the chart renders invalid YAML with these values: %v", identity.ErrInvalid, err)
		}
		if o.Kind != "ConfigMap" {
			continue
		}
		// Pod and node names differ at run time, so one placeholder stands for all.
		if text, ok := o.Data["server.yaml"]; ok {
			err = checkFile("server.yaml (generated from the chart and members.config)", text,
				func(c map[string]any) { c["name"] = "countersign-0" }, func(name string, raw []byte) error {
					c, err := config.ParseServer(name, raw)
					if err == nil {
						err = kubesettings.Check(c)
					}
					return err
				})
		}
		if text, ok := o.Data["agent.yaml"]; ok {
			err = checkFile("agent.yaml (generated from the chart and agent.config)", text, func(c map[string]any) {
				if csi, ok := c["csi"].(map[string]any); ok {
					csi["node"] = "node"
				}
			}, func(name string, raw []byte) error {
				_, err := config.ParseAgent(name, raw)
				return err
			})
		}
		if err != nil {
			return err
		}
	}
}

func checkFile(name, text string, complete func(map[string]any), parse func(string, []byte) error) error {
	c := map[string]any{}
	if err := yaml.Unmarshal([]byte(text), &c); err != nil {
		return fmt.Errorf("%w: %s: %v", identity.ErrInvalid, name, err)
	}
	complete(c)
	raw, err := yaml.Marshal(c)
	if err != nil {
		return fmt.Errorf("%w: %s: %v", identity.ErrInvalid, name, err)
	}
	return parse(name, raw)
}

// ServerVersion extracts the API server's version from the output of kubectl version. It treats any other text as a
// version.
func ServerVersion(text string) (string, error) {
	if !strings.Contains(text, "Client Version:") {
		return text, nil
	}
	_, after, ok := strings.Cut(text, "Server Version: ")
	if !ok {
		return "", fmt.Errorf("%w: the kubectl output in --kube-version has no server version. Check that kubectl "+
			"can reach the API server",
			identity.ErrInvalid)
	}
	line, _, _ := strings.Cut(after, "\n")
	return strings.TrimSpace(line), nil
}
