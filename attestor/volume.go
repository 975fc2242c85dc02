package attestor

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

// volumeMark begins the Key of a volume. That of a process never does, for it is hexadecimal.
const volumeMark = "volume:"

// VolumeKey returns the Workload.Key for the users of a pod's volume. Only that pod's containers can reach the volume,
// so the volume identifies their pod. Each volume has its own key.
func VolumeKey(podUID, volume string) string {
	h := sha256.Sum256([]byte("countersign volume 1\x00" + podUID + "\x00" + volume))
	return volumeMark + hex.EncodeToString(h[:])
}

// IsVolume reports whether a Workload.Key is one of VolumeKey.
func IsVolume(key string) bool { return strings.HasPrefix(key, volumeMark) }
