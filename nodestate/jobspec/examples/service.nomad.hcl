job "web" {
  datacenters = ["*"]
  type        = "service"

  group "frontend" {
    count = 3

    # Each allocation gets a free port; `job status` shows the addresses.
    network {
      port "http" {}
    }

    # Deployments and drains wait for this check; `alloc checks` shows its result.
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"

      check {
        type     = "http"
        path     = "/"
        interval = "5s"
        timeout  = "2s"
      }
    }

    # Whoever has just looked up an address has this long to use it.
    shutdown_delay = "3s"

    # How a drain moves these allocations to other nodes.
    migrate {
      max_parallel     = 2
      health_check     = "checks"
      min_healthy_time = "2s"
      healthy_deadline = "1m"
    }

    task "server" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-u", "-m", "http.server", "--bind", "${NOMAD_IP_http}", "--directory", "local", "${NOMAD_PORT_http}"]
      }

      # The page follows a variable: nodestate var put nomad/jobs/web greeting=Welcome
      template {
        destination = "local/index.html"
        change_mode = "noop"
        data        = "{{ if nomadVarExists `nomad/jobs/web` }}{{ (nomadVar `nomad/jobs/web`).greeting }}{{ else }}Hello{{ end }}"
      }

      resources {
        cpu    = 100 # MHz
        memory = 64  # MB
      }
    }
  }
}
