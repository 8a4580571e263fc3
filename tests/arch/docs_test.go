package arch

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestDocumentationLinksResolve(t *testing.T) {
	var (
		code        = regexp.MustCompile("(?s)```.*?```")
		link        = regexp.MustCompile(`\]\(([\w./-]*)(#[\w-]+)?\)`)
		heading     = regexp.MustCompile(`(?m)^#+ (.*)`)
		punctuation = regexp.MustCompile(`[^\w -]`)
	)
	pages, anchors := map[string]string{}, map[string]bool{}
	walk(t, func(name string) {
		if !strings.HasSuffix(name, ".md") {
			return
		}
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		pages[name] = code.ReplaceAllString(string(text), "")
		for _, m := range heading.FindAllStringSubmatch(pages[name], -1) {
			title := punctuation.ReplaceAllString(strings.ToLower(m[1]), "")
			anchors[name+"#"+strings.ReplaceAll(title, " ", "-")] = true
		}
	})
	for name, text := range pages {
		for _, m := range link.FindAllStringSubmatch(text, -1) {
			target := name
			if m[1] != "" {
				target = filepath.Join(filepath.Dir(name), m[1])
			}
			if _, err := os.Stat(target); err != nil || m[2] != "" && !anchors[target+m[2]] {
				t.Errorf("%s: broken link to %s%s", name, m[1], m[2])
			}
		}
	}
}
