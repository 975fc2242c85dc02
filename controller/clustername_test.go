package controller

import (
	"testing"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// The controller's cluster is main, and an older entry has the same template as its resource.
func TestSameIdentityInTwoClusters(t *testing.T) {
	const (
		perCluster = "/k8s/{k8s:cluster}/{k8s:ns}/{k8s:sa}"
		ofMain     = "/k8s/main/{k8s:ns}/{k8s:sa}"
		ofWest     = "/k8s/west/{k8s:ns}/{k8s:sa}"
		west       = "k8s:cluster:west"
	)
	for name, c := range map[string]struct{ mainDefault, westDefault, selector, reason string }{
		"the other cluster's entry":     {"", "", west, reasonReady},
		"default IDs with the names":    {ofMain, ofWest, west, reasonReady},
		"default IDs with the template": {perCluster, perCluster, west, reasonReady},
		"only the other's default ID":   {"", perCluster, west, reasonReady},
		"this cluster's entry":          {"", "", "k8s:cluster:main", reasonConflict},
		"an entry for every cluster":    {"", "", "k8s:ns:ops", reasonConflict},
		"the other has this one's name": {"", ofMain, west, reasonRefused},
	} {
		t.Run(name, func(t *testing.T) {
			w, obj := newKubeWorld(t), webIdentity()
			obj.Spec.SPIFFEIDTemplate = "spiffe://example.org" + perCluster
			w.member.clusters["main"].DefaultId = c.mainDefault
			w.member.clusters["west"] = &adminv1.KubeCluster{Name: "west", DefaultId: c.westDefault}
			w.member.entries["theirs"] = &adminv1.Entry{
				Id: "theirs", SpiffeId: obj.Spec.SPIFFEIDTemplate, Selectors: []string{c.selector},
				CreatedAt: api.TimeToWire(born().Add(-time.Hour)),
			}

			w.create(obj)
			w.settles(obj, c.reason)
		})
	}
}

func TestSameDefaultIDTemplateInTwoClusters(t *testing.T) {
	for name, reason := range map[string]string{"{k8s:cluster}": reasonReady, "east": reasonConflict} {
		w, obj := newKubeWorld(t), eastCluster()
		obj.Spec.DefaultID = "/k8s/{k8s:cluster}/{k8s:ns}/{k8s:sa}"
		w.member.clusters["main"].DefaultId = "/k8s/" + name + "/{k8s:ns}/{k8s:sa}"

		w.create(obj)
		w.settles(obj, reason)
	}
}
