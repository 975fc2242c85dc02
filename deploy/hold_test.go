package deploy_test

import (
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/deploy"
)

// A pod of 0.4.0 that restarts during the upgrade reads the new ConfigMap, and would refuse the setting there.
func TestHoldStaysOutOfTheConfigMap(t *testing.T) {
	hold, other := corev1.EnvVar{Name: "COUNTERSIGN_HOLD_LEVEL", Value: "true"}, corev1.EnvVar{Name: "A", Value: "b"}
	for members, want := range map[string][]corev1.EnvVar{
		"holdLevel: false": nil,
		"holdLevel: true":  {hold},
		"holdLevel: true, env: [{name: A, value: b}]": {other, hold},
		"config: {cluster: {hold_level: true}}":       {hold},
		"config: {cluster: {hold_level: 'on'}}":       {hold},
		"config: {cluster: {hold_level: false}}":      nil,
		"config: {cluster: {hold_level: 'no'}}":       nil,
	} {
		got := render(t, deploy.Options{Values: values(t, required+"members: {"+members+"}")})
		env := into[appsv1.StatefulSet](t, got["StatefulSet/countersign"]).Spec.Template.Spec.Containers[0].Env
		if !slices.Equal(env, want) {
			t.Errorf("%s: the environment is %v, want %v", members, env, want)
		}
		file := into[corev1.ConfigMap](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		if strings.Contains(file, "hold_level") {
			t.Errorf("%s: server.yaml has the setting:\n%s", members, file)
		}
	}
}
