job "logs" {
  datacenters = ["*"]
  type        = "system"

  group "shipper" {
    task "ship" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-u", "-c", "import time\nwhile True: print(time.ctime()); time.sleep(10)"]
      }

      resources {
        cpu    = 50 # MHz
        memory = 64 # MB
      }
    }
  }
}
